"""Lets jobs wait for their turn at the nodes without holding any key (§17, "Turns").

That wait may be long, so it holds up only the writes of the awaited key, and the later commands of their pipelines.
These jobs *stand aside*: they stay in the executor's queue, but reserve no key, and their time does not run.
"""

import logging
import math
from collections.abc import Callable, Hashable, Iterable
from typing import Final

from quorumcache.driver.exact.turn import Turn
from quorumcache.driver.namespace.operations import Operations
from quorumcache.errors import QuorumCacheError
from quorumcache.redis_store.executor.groups import JobGroup
from quorumcache.redis_store.executor.job import CommandJob, TurnWait

#: Jobs may wait for turns for so many times the time that they have.
QUEUE_TIMES_MAX: Final = 4
#: A gateway is distant if op_time is shorter than so many round trips. A race could then use up its time.
_RACE_ROUNDS: Final = 100
#: A compare-and-set of a crowded key counts as waiting for its turn after this time.
_QUEUED_S: Final = 0.25
_LOG: Final = logging.getLogger(__name__)


def is_distant(space: Operations) -> bool:
    """Return whether a commit of several keys should wait for a turn. Near the nodes, a race is much quicker."""
    return _RACE_ROUNDS * space.engine.knowledge.round_us > space.configuration.op_time_us


class Aside:
    """The waits of one executor. It calls `begin_look` before it goes through its queue, and then `must_wait`."""

    def __init__(self, space: Operations, timeout_s: float) -> None:
        self._space = space
        self._wait_s_max = QUEUE_TIMES_MAX * timeout_s
        #: Slot -> the running batch whose compare-and-set waits in the nodes' queue. That batch does not hold the slot.
        self.queued: dict[bytes, JobGroup] = {}
        #: Slot -> the wait of the jobs whose batch has ended, because it needed the slot's turn.
        self.waits: dict[bytes, TurnWait] = {}
        #: The pipelines with a waiting job, each with a slot or the chain of that job.
        self._orders: set[tuple[Hashable, Hashable]] = set()
        #: False if only a job with a `turn_wait` can have to stand aside.
        self.is_used = False

    def begin_look(self) -> None:
        """Forget the jobs that stood aside at the last look at the queue."""
        self._orders.clear()
        self.is_used = bool(self.queued or self.waits)
        for group in self.queued.values():
            self._hold_up(group.jobs)

    def _hold_up(self, jobs: Iterable[CommandJob]) -> None:
        """Let the jobs that have to follow `jobs` stand aside, until the next look at the queue."""
        self.is_used = True
        for job in jobs:
            self._orders.update(_orders_of(job))

    def free_queued(self, job: CommandJob, busy: dict[Hashable, JobGroup], now_s: float) -> None:
        """Remove those keys of `job` from `busy` whose batch only waits in the nodes' queue."""
        engine = self._space.engine
        for slot in job.names:
            group = busy.get(slot)
            if group is None or group.change_began_s is None or slot not in group.names or slot in self.queued:
                continue
            if now_s > group.change_began_s + _QUEUED_S and engine.is_ready and engine.knowledge.is_crowded(slot):
                self.queued[slot] = busy.pop(slot)
                group.holds.remove(slot)
                self._hold_up(group.jobs)

    def must_wait(self, job: CommandJob, now_s: float) -> bool:
        """Return whether `job` has to stand aside. If it writes a key whose turn others wait for, it joins them."""
        if not self._orders.isdisjoint(_orders_of(job)):
            return True  # An earlier command of its pipeline waits.
        if job.is_write and job.turn_wait is None:
            job.turn_wait = next(filter(None, map(self.waits.get, job.names)), None)
        if job.turn_wait is not None:
            return not job.turn_wait.is_over
        if not job.is_write or self.queued.keys().isdisjoint(job.names):
            return False
        if len(job.names) == 1:
            return True
        # A distant commit takes its own turn. A near one would hold its keys behind the queued compare-and-set.
        return now_s < job.turns_end_s and not (self._space.engine.is_ready and is_distant(self._space))

    def put(self, job: CommandJob, now_s: float) -> None:
        """Note that `job` stands aside."""
        self._hold_up([job])
        job.deadline_s = math.inf
        job.turns_end_s = min(job.turns_end_s, now_s + self._wait_s_max)

    def begin_wait(self, jobs: list[CommandJob], turn: Turn, slot: bytes) -> TurnWait | None:
        """Let those `jobs` that write `slot` wait for its turn. Return their wait, unless they have joined another."""
        is_first = slot not in self.waits
        wait = self.waits.setdefault(slot, TurnWait(turn))
        writes = [job for job in jobs if job.is_write]
        # A script may write a key that it does not name, and any job may wake a client that writes.
        for job in [job for job in writes if slot in job.names] or writes or jobs:
            job.turn_wait = wait
        if not is_first:
            turn.leave()
        return wait if is_first else None

    async def run_wait(self, wait: TurnWait, slot: bytes, ended: Callable[[], None]) -> None:
        """Wait for the turn at `slot`, and then call `ended`."""
        turn = wait.turn
        assert turn is not None
        try:
            await turn.wait(slot)
        except QuorumCacheError as error:
            _LOG.debug("could not wait for a turn: %s", error)  # The next batch meets the error too, and reports it.
        except BaseException:
            turn.leave()
            raise
        finally:
            wait.is_over = True
            del self.waits[slot]
            ended()


def take_turn(jobs: list[CommandJob]) -> Turn | None:
    """Return the turn that `jobs` have waited for, if no earlier batch has taken it. Leave any further ones."""
    taken = None
    for job in jobs:
        if (wait := job.turn_wait) is None:
            continue
        turn, wait.turn, job.turn_wait = wait.turn, None, None
        if taken is None:
            taken = turn
        elif turn is not None:
            turn.leave()
    return taken


def _orders_of(job: CommandJob) -> list[tuple[Hashable, Hashable]]:
    if job.pipeline is None:
        return []
    return [(job.pipeline, hold) for hold in (job.names if job.chain is None else [job.chain])]
