"""Runs compare-and-set while epochs change, without sockets."""

from dataclasses import replace

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Decided, Unchanged
from quorumcache.core.config import Configuration, amend
from tests.support.exact import COMMITS, lock_slot
from tests.support.membership import Person, World


def revoking(before: Configuration, name: str) -> Configuration:
    writers = tuple(replace(w, status="revoked") if w.name == name else w for w in before.writers)
    return amend.successor_of(before, writers=writers)


def begin(person: Person, change: object, key: str = "k") -> int:
    person._token += 1
    person.core.exact(lock_slot(key), change, person._token)  # type: ignore[arg-type]
    return person._token


def ask(person: Person, change: object, key: str = "k") -> object:
    token = begin(person, change, key)
    person.world.pump()
    for _ in range(80):
        if token in person.outcomes:
            break
        person.world.advance(100_000)
    return person.outcomes.get(token)


def value(outcome: object) -> bytes:
    assert isinstance(outcome, Decided | Unchanged), outcome
    return outcome.salted[16:]


def without(world: World, kind: tuple[type[m.Request], ...], nodes: range = range(4)) -> list[m.Request]:
    """Lose all requests of this kind to these nodes from this call on. Return the list of the lost requests."""
    lost: list[m.Request] = []
    ask_, keys = world.ask, [world.first.nodes[i].key for i in nodes]

    def asked(source: bytes, target: bytes, request: m.Request) -> m.Reply | None:
        if isinstance(request, kind) and target in keys:
            lost.append(request)
            return None
        return ask_(source, target, request)

    world.ask = asked  # type: ignore[method-assign]
    return lost


def everything(world: World) -> None:
    del world.ask  # type: ignore[method-assign]


def dies_before_its_commit(world: World, person: Person, change: object) -> list[m.Request]:
    """Let the nodes lock and grant a change, then remove its client. Return the commits, which reached no node."""
    commits = without(world, COMMITS)
    token = begin(person, change)
    world.pump()
    assert commits
    assert token not in person.outcomes
    world.clients.remove(person)
    everything(world)
    return commits
