"""Lets single operations of clients fail, as FoundationDB's "buggify" does.

A real outage fails all operations together, and only after `op_time`. So partial failures would be rare.
"""

from collections import defaultdict
from typing import Any, Final

from quorumcache.core.client.exact.draft import Swap
from quorumcache.core.client.exact.queue import ExactQueue
from quorumcache.core.client.operation import Operation
from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN, Committed, Decided, Failed, Missed, Outcome, Written
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.runtime.tokens import NOBODY, Token
from sim.machines.process import current
from sim.product.world.stage import Stage

#: The name of a count in the report.
UNCERTAIN_MISSES: Final = "uncertain misses of gateways"
_REFUSED: Final = Failed(UNAVAILABLE, "the simulator has refused this operation")
_LOST: Final = Failed(UNKNOWN, "the simulator has lost this operation or its reply")
#: The outcomes with which a request may end at once. An uncertain miss is that of a read without enough answers.
_OUTCOMES: Final[dict[type, tuple[Outcome, ...]]] = {
    **dict.fromkeys((r.ReadSlot, r.ReadEntry), (_REFUSED, Missed(0))),
    **dict.fromkeys((r.ReadCopy, r.ConfirmCopies, r.ReadVersions, r.ListKeys), (_REFUSED,)),
    **dict.fromkeys((r.WriteSlot, r.ChangeSlot, r.CommitWrites), (_REFUSED, _LOST)),
}
_WRITES: Final = (r.WriteSlot, r.ChangeSlot, r.CommitWrites, Swap)
_READS: Final = tuple(kind for kind in _OUTCOMES if kind not in _WRITES)
_REPLIES: Final = (Written, Decided, Committed)


def _is_uncertain_miss_of_gateway(engine: Engine, outcome: Outcome) -> bool:
    is_uncertain = isinstance(outcome, Missed) and outcome.vouchers <= engine._core.configuration.f
    return is_uncertain and "-g" in current().name  # As in "main-g1".


class Failures:
    """While the stage is faulty, fails some kinds of operations with the plan's chance, and the others never."""

    def __init__(self, stage: Stage) -> None:
        self._chosen = tuple[type, ...]()
        self._chance = 0.0
        self._stage = stage
        self._draw = draw = stage.world.random("failures")
        self._may_fail = defaultdict[type, bool](lambda: draw.random() < 0.5)

        def submit(engine: Engine, request: r.Request, token: Token = NOBODY) -> None:
            if type(request) in _OUTCOMES and self._fails(type(request)):
                engine._core.done.append((token, draw.choice(_OUTCOMES[type(request)])))
            else:
                real_submit(engine, request, token)

        def collect(engine: Engine) -> None:
            """Lose the reply to a write that has happened. Count uncertain misses, whichever fault causes them."""
            done: list[tuple[Any, Outcome]] = engine._core.done
            for at, (token, outcome) in enumerate(done):
                if isinstance(outcome, _REPLIES) and self._fails(type(outcome)):
                    done[at] = token, _LOST
                elif _is_uncertain_miss_of_gateway(engine, outcome):
                    stage.report.event("a gateway gets an uncertain miss", UNCERTAIN_MISSES)
            real_collect(engine)

        def flush(queue: ExactQueue, now_us: int) -> list[Operation]:
            """Refuse single swaps among the steps of a transaction."""
            for slot, change, token in list(queue._ready):
                if type(change) is Swap and self._fails(Swap):
                    queue._ready.remove((slot, change, token))
                    queue._finish(slot, [token], _REFUSED)
            return real_flush(queue, now_us)

        real_submit, real_collect, real_flush = Engine.submit, Engine.collect, ExactQueue.flush
        stage.patches.set(Engine, "submit", submit)
        stage.patches.set(Engine, "collect", collect)
        stage.patches.set(ExactQueue, "flush", flush)

    def fail_some(self, *, is_wanted: bool) -> None:
        """From now on, let many reads, writes or replies fail, or none."""
        self._chance = self._draw.choice((0.15, 0.35))
        self._chosen = self._draw.choice((_READS, _WRITES, _WRITES, _REPLIES, _REPLIES, _REPLIES)) if is_wanted else ()

    def _fails(self, kind: type) -> bool:
        stage = self._stage
        chance = self._chance if kind in self._chosen else stage.plan.failure_chance * self._may_fail[kind]
        if is_failing := stage.is_faulty and self._draw.random() < chance:
            stage.report.event(f"{kind.__name__} fails in {current().name}", "failed operations")
        return is_failing
