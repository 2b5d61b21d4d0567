"""The base class of loads. A load writes its work as generators, which yield steps and receive their outcomes."""

from collections.abc import Callable, Generator
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.client.operation import Operation
from quorumcache.core.client.outcome import UNKNOWN, Failed
from sim.protocol.engine.cluster import Cluster
from sim.protocol.world.clients import ClientProcess

Take = Callable[[Any], None]
#: Begins something, and passes its outcome to the given function.
Step = Callable[[Take], None]
type Program[T] = Generator[Step, Any, T]
#: The outcome of a step that did not end, for example because its client crashed.
NO_OUTCOME: Final = Failed(UNKNOWN, "the step did not end")
_PATIENCE_OP_TIMES: Final = 6


class Load:
    """One load of a run. It has random numbers of its own."""

    def __init__(self, cluster: Cluster, feature: str) -> None:
        self.cluster = cluster
        self.draw = cluster.world.random(feature)
        self.begin()

    def begin(self) -> None:
        """Schedule the work. Called at the start of the run."""

    def finish(self) -> None:
        """Make the last checks. Called after the faults, before the run's final phase."""

    def repeat(self, count: int, make: Callable[[], Program[None]]) -> None:
        """Start `count` programs at random times while the faults last."""
        cluster = self.cluster
        for _ in range(count):
            self.play(make(), self.draw.randrange(cluster.plan.span_us))

    def play(self, program: Program[None], delay_us: int = 0) -> None:
        """Start `program` after `delay_us`."""
        self.cluster.world.at(self.cluster.now_us + delay_us, self._resume, program)

    def complete(self, program: Program[None]) -> None:
        """Let time pass until `program` has ended."""
        has_ended = False

        def whole() -> Program[None]:
            nonlocal has_ended
            yield from program
            has_ended = True

        self.play(whole())
        while not has_ended and not self.cluster.world.stopped:
            self.cluster.world.run_until(self.cluster.now_us + 5_000)

    def _resume(self, program: Program[None], outcome: Any) -> None:
        try:
            step = program.send(outcome)
        except StopIteration:
            return
        world, is_open = self.cluster.world, True

        def take(outcome: Any, _second: object = None) -> None:
            nonlocal is_open
            if is_open:
                is_open = False
                world.at(world.now_us, self._resume, program, outcome)

        world.at(world.now_us + _PATIENCE_OP_TIMES * self.cluster.op_time_us, take, NO_OUTCOME)
        step(take)

    def sleep(self, length_us: int) -> Step:
        """Return a step that waits, for at most six op_time."""
        return lambda take: self.cluster.world.at(self.cluster.now_us + length_us, lambda *_: take(None))


def call(client: ClientProcess, start: Callable[[Coordinator, Take], None]) -> Step:
    """Return a step that queues an operation with `start(core, token)`."""
    return lambda take: start(client.core, client.token(take))


def read(client: ClientProcess, slot: bytes) -> Step:
    """Return a step that reads `slot`."""
    return call(client, lambda core, token: core.read(slot, token))


def write(client: ClientProcess, slot: bytes, kind: int, value: bytes, expires_at_us: int = 0, **options: Any) -> Step:
    """Return a step that writes a register."""
    return call(client, lambda core, token: core.write(slot, kind, value, expires_at_us, token, **options))


def ask(client: ClientProcess, node: int, make: Callable[[int], m.Request]) -> Step:
    """Return a step that sends the request `make(id)` to one node, once. Its outcome is the reply, or `NO_OUTCOME`."""
    return lambda take: _Question(client, node, client.token(take)).send(make)


class _Question(Operation):
    def __init__(self, client: ClientProcess, node: int, take: Take) -> None:
        now_us = client.stopwatch.read_us()
        super().__init__(now_us, now_us + client.configuration.op_time_us // 2)
        self.deadline_us = self.end_us
        self._client = client
        self._core = client.core
        self._node = node
        self._take = take
        self._id = client.core.new_id(self)

    def send(self, make: Callable[[int], m.Request]) -> None:
        # Not through the outbox, because checkers would take the client for the writer of a prepare.
        self._client.network.send(self._client.address, self._node, make(self._id))
        self._core.schedule(self)

    def receive(self, request_id: int, node: int, reply: m.Reply, now_us: int) -> None:
        if node == self._node:
            self._end(reply)

    def wake(self, now_us: int) -> None:
        self._end(NO_OUTCOME)

    def _end(self, outcome: m.Reply | Failed) -> None:
        self.finished = True
        self._core.forget(self._id)
        self._take(outcome)
