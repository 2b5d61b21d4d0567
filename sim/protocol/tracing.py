"""Finds out which requests are about which slots, and which answers are lies, by running a seed a second time.

Normal runs then need not record these details. The second run has the same digest as the first.
"""

import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.model import header_slot
from sim.protocol.adversary.nodes import ByzantineNode
from sim.protocol.adversary.scripted_answers import SCRIPTED
from sim.protocol.results import Run, engine_for, result_of
from sim.protocol.runner import Engine
from sim.protocol.world.split_requests import slots_in


class Lie(NamedTuple):
    """An answer of a Byzantine node that differs from an honest one.

    `time_us` is the true time in microseconds. `target` is the process that got the answer. `asked` and `id` are the
    kind and the id of its request. `effect` is "changed", "silent" or "late".
    """

    time_us: int
    node: int
    target: int
    lie: str
    asked: str
    id: int
    effect: str


class Sent(NamedTuple):
    """A message with its content. If it is a lie, `honest` is the answer that it replaced, as far as that is known."""

    time_us: int
    source: int
    target: int
    message: m.Request | m.Reply
    lie: Lie | None = None
    honest: m.Reply | None = None


class Trace(NamedTuple):
    """A run with details.

    `slots` has the slots of each request, by (client's address, request id). `lies` has all lies in the order of time.
    """

    run: Run
    slots: dict[tuple[int, int], frozenset[bytes]]
    lies: list[Lie]

    @property
    def liars(self) -> frozenset[int]:
        """The nodes that the plan makes Byzantine, and those that lied for another reason, such as a timeline."""
        return frozenset((*self.run.plan.byzantine, *(lie.node for lie in self.lies)))


def trace(found: Run, watch: Callable[[Sent], None] | None = None) -> Trace:
    """Run a seed again and record the details. `watch` gets each message when it is sent.

    Raises RuntimeError if the digest is another one. Then the simulator has a bug, or the code has changed since the
    first run.
    """
    with engine_for(found.config, found.seed, found.plan, found.checkers) as engine:
        return _traced(found, engine, watch)


def _traced(found: Run, engine: Engine, watch: Callable[[Sent], None] | None) -> Trace:
    began = time.perf_counter()
    start_us = engine.now_us
    slots: dict[tuple[int, int], frozenset[bytes]] = {}
    lies: list[Lie] = []
    send = engine.network.send
    clients = {client.address for client in engine.clients}
    taps = {node.number: _Tap(node, lies.append) for node in engine.nodes if isinstance(node, ByzantineNode)}

    def sending(source: int, target: int, message: m.Request | m.Reply, extra_us: int = 0) -> None:
        # Only requests of clients. A Byzantine writer may send bytes that are no headers.
        if source in clients and isinstance(message, m.Request):
            slots[source, message.id] = frozenset(slots_of(message))
        lie, honest = taps[source].judge(message) if source in taps and isinstance(message, m.Reply) else (None, None)
        if watch is not None:
            watch(Sent(engine.now_us, source, target, message, lie, honest))
        send(source, target, message, extra_us)

    engine.network.send = sending  # type: ignore[method-assign]
    engine.run()
    if engine.digest != found.digest:
        raise RuntimeError(
            f"seed {found.seed} came out differently when it was run again ({engine.digest}, not {found.digest})"
        )
    return Trace(result_of(engine, start_us, began, found.checkers), slots, lies)


class LieCount:
    """Counts the answers of Byzantine nodes and the `lies` among them, without a second run."""

    def __init__(self) -> None:
        self.lies = 0
        self._taps: dict[int, _Tap] = {}

    @property
    def answers(self) -> int:
        """The number of answers, including withheld ones."""
        return sum(tap.answers_count for tap in self._taps.values())

    def watch(self, engine: Engine) -> None:
        """Count in `engine`, which has not run yet."""
        self._taps = {node.number: _Tap(node, self._add) for node in engine.nodes if isinstance(node, ByzantineNode)}
        send = engine.network.send

        def sending(source: int, target: int, message: m.Request | m.Reply, extra_us: int = 0) -> None:
            if source in self._taps and isinstance(message, m.Reply):
                self._taps[source].judge(message)
            send(source, target, message, extra_us)

        engine.network.send = sending  # type: ignore[method-assign]

    def _add(self, _lie: Lie) -> None:
        self.lies += 1


def slots_of(message: m.Request) -> Iterable[bytes]:
    """Return the slots that a request of a correct client is about."""
    if isinstance(message, m.Vote | m.Lock):
        return [header_slot(message.header)]
    if isinstance(message, m.Prepare | m.Put | m.VoteAll | m.LockAll):
        return map(header_slot, message.headers)
    if isinstance(message, m.Commit | m.CommitAll):
        return slots_in(message)
    return m.slots_read_by(message)


class _Tap:
    """Compares the answers of one Byzantine node with the honest ones, and gives those that differ to `on_lie`.

    It wraps methods of this node alone, so other runs in the process are not affected. It does not see lies that
    consist of a second state, such as "twins": their answers are the honest ones of that state.
    """

    def __init__(self, node: ByzantineNode, on_lie: Callable[[Lie], None]) -> None:
        self._node = node
        self._on_lie = on_lie
        self.answers_count = 0
        #: The name and the answer of the lie that the node chose for the request that it is handling.
        self._chosen: tuple[str, m.Reply | None] | None = None
        #: While the node sends an answer: the request, the honest answer, and the answer before the forger's changes.
        self._answering: tuple[m.Request, m.Reply | None, m.Reply | None] | None = None
        self._plain_reply = node._reply
        node._reply = self._reply  # type: ignore[method-assign]
        _after(node, "_lie", self._choose)
        if (primary := getattr(node, "primary", None)) is not None:
            _after(primary, "_tell", self._choose)

    def _choose(self, answer: m.Reply | None, name: str, *_arguments: object) -> None:
        self._chosen = (name, answer)

    def _reply(self, source: int, request: m.Request, honest: m.Reply | None, reply: m.Reply | None) -> None:
        self._answering = (request, honest, reply)
        if reply is None:
            self.judge(None)
        self._plain_reply(source, request, honest, reply)
        self._answering = self._chosen = None

    def judge(self, answer: m.Reply | None) -> tuple[Lie | None, m.Reply | None]:
        """Return the lie and the honest answer, or two None if `answer` is honest. None is the lack of an answer."""
        if self._answering is None:
            return None, None
        self.answers_count += 1
        node, (request, honest, unforged) = self._node, self._answering
        name, chosen = self._chosen or ("", None)
        if answer is not None and answer == honest and not (node.late_us and chosen is answer):
            return None, None
        if answer is not unforged:
            name = "forgery"
        elif not name or chosen is not answer:
            name = _unnamed(node, request)
        effect = "silent" if answer is None else "late" if answer == honest else "changed"
        lie = Lie(node.world.now_us, node.number, node.network.source, name, type(request).__name__, request.id, effect)
        self._on_lie(lie)
        return lie, honest


def _unnamed(node: ByzantineNode, request: m.Request) -> str:
    """Return the name for a lie that is not one of the node's `lies`."""
    if isinstance(request, m.Put | m.Forward | m.Get):
        return "silent"
    if node.role is not None and node.role.concerns(node, request):
        return SCRIPTED
    return "listing" if isinstance(request, m.Scan) else "anti_entropy"


def _after(owner: object, method: str, take: Callable[..., None]) -> None:
    """Call `take` with the result and the arguments of each call of this object's method."""
    plain = getattr(owner, method)

    def wrapped(*arguments: Any) -> Any:
        result = plain(*arguments)
        take(result, *arguments)
        return result

    setattr(owner, method, wrapped)
