"""Lets single operations of clients fail, as FoundationDB's "buggify" does.

A real outage fails all operations together, and only after `op_time`. So partial failures would be rare.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final

from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN, Committed, Decided, Failed, Missed, Outcome, Written
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.runtime.tokens import NOBODY, Token
from sim.product.world.process import current
from sim.product.world.stage import Stage

_REFUSED: Final = Failed(UNAVAILABLE, "the simulator has refused this operation")
_LOST: Final = Failed(UNKNOWN, "the simulator has lost this operation or its reply")
#: The outcomes with which a request may end at once. An uncertain miss is that of a read without enough answers.
_OUTCOMES: Final[dict[type, tuple[Outcome, ...]]] = {
    **dict.fromkeys((r.ReadSlot, r.ReadEntry), (_REFUSED, Missed(0))),
    **dict.fromkeys((r.ReadCopy, r.ConfirmCopies, r.ReadVersions, r.ListKeys), (_REFUSED,)),
    **dict.fromkeys((r.WriteSlot, r.ChangeSlot, r.CommitWrites), (_REFUSED, _LOST)),
}


def fail_operations(stage: Stage) -> None:
    """While the stage is faulty, fail some kinds of operations with the plan's chance, and the others never."""
    draw = stage.world.random("failures")
    chances = defaultdict[object, float](lambda: draw.choice((0, stage.plan.failure_chance)))

    def fails(kind: type) -> bool:
        if is_failing := stage.is_faulty and draw.random() < chances[kind]:
            stage.report.event(f"{kind.__name__} fails in {current().name}", "failed operations")
        return is_failing

    def submit(engine: Engine, request: r.Request, token: Token = NOBODY) -> None:
        if type(request) in _OUTCOMES and fails(type(request)):
            engine._core.done.append((token, draw.choice(_OUTCOMES[type(request)])))
        else:
            real_submit(engine, request, token)

    def collect(engine: Engine) -> None:
        """Lose the reply to a write that has happened."""
        done: list[tuple[Any, Outcome]] = engine._core.done
        for at, (token, outcome) in enumerate(done):
            if isinstance(outcome, Written | Decided | Committed) and fails(type(outcome)):
                done[at] = token, _LOST
        real_collect(engine)

    real_submit, real_collect = Engine.submit, Engine.collect
    stage.patches.set(Engine, "submit", submit)
    stage.patches.set(Engine, "collect", collect)
