"""Finds out which requests are about which slots, and which answers are lies, by running a seed a second time.

Normal runs then need not record these details. The second run has the same digest as the first.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.model import header_slot
from sim.adversary import liar
from sim.adversary import lies as answers
from sim.adversary.epoch_lies import EPOCH_LIES
from sim.adversary.exact import EXACT_LIES
from sim.adversary.field_lies import KEY_LIES
from sim.adversary.proofs import PROOF_LIES
from sim.results import Run, result_of
from sim.runner import Engine
from sim.world.split_requests import slots_in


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


class Trace(NamedTuple):
    """A run with details.

    `slots` has the slots of each request, by (client's address, request id). `lies` has all lies in the order of time.
    """

    run: Run
    slots: dict[tuple[int, int], frozenset[bytes]]
    lies: list[Lie]


def trace(found: Run) -> Trace:
    """Run a seed again and record the details.

    Raises RuntimeError if the digest is another one. Then the simulator has a bug, or the code has changed since the
    first run.
    """
    began = time.perf_counter()
    engine = Engine(found.config, found.seed, found.plan, checkers=found.checkers)
    start_us = engine.now_us
    slots: dict[tuple[int, int], frozenset[bytes]] = {}
    lies: list[Lie] = []
    send = engine.network.send
    clients = {client.address for client in engine.clients}

    def sending(source: int, target: int, message: m.Request | m.Reply, extra_us: int = 0) -> None:
        # Only requests of clients. A Byzantine writer may send bytes that are no headers.
        if source in clients and isinstance(message, m.Request):
            slots[source, message.id] = frozenset(_slots_of(message))
        send(source, target, message, extra_us)

    engine.network.send = sending  # type: ignore[method-assign]
    with _recording_lies(engine, lies):
        engine.run()
    if engine.digest != found.digest:
        raise RuntimeError(
            f"seed {found.seed} came out differently when it was run again ({engine.digest}, not {found.digest})"
        )
    return Trace(result_of(engine, start_us, began, found.checkers), slots, lies)


def _slots_of(message: m.Request) -> Iterable[bytes]:
    if isinstance(message, (m.Read, m.ReadFull)):
        return message.slots
    if isinstance(message, m.Prepare):
        return map(header_slot, message.headers)
    if isinstance(message, m.Commit | m.CommitAll):
        return slots_in(message)
    return ()


@contextmanager
def _recording_lies(engine: Engine, lies: list[Lie]) -> Iterator[None]:
    """Add the lies that this engine's nodes tell to `lies`, until the block ends."""
    plain = {**answers.NODE_LIES, **KEY_LIES, **EXACT_LIES, **PROOF_LIES, **EPOCH_LIES, **answers.SCRIPTED_LIES}

    def watching(name: str, lie: liar.Lie) -> Callable[..., m.Reply | None]:
        def told(node: liar.Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
            answer = lie(node, source, request, honest)
            if node.world is engine.world:
                effect = _effect(node, honest, answer)
                if effect:
                    kind = type(request).__name__
                    lies.append(Lie(engine.now_us, node.number, source, name, kind, request.id, effect))
            return answer

        return told

    catalogues: tuple[dict[str, Any], ...] = (
        answers.NODE_LIES,
        KEY_LIES,
        EXACT_LIES,
        PROOF_LIES,
        EPOCH_LIES,
        answers.SCRIPTED_LIES,
    )
    for known in catalogues:
        known.update({name: watching(name, plain[name]) for name in known})
    try:
        yield
    finally:
        for known in catalogues:
            known.update({name: plain[name] for name in known})


def _effect(node: liar.Liar, honest: m.Reply, answer: m.Reply | None) -> str:
    if answer is None:
        return "silent"
    if answer is not honest and answer != honest:
        return "changed"
    return "late" if node.late_us else ""
