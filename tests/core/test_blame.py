"""§4, blocked keys: the error of a blocked write names a writer, if more than f nodes agree on it."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Failed
from quorumcache.core.model import stamp_of, stamp_time
from quorumcache.core.node.store.records import Instance
from quorumcache.core.types import FIELD_TYPES
from tests.support import fields
from tests.support.cluster import key_of
from tests.support.exact import exact_configuration, lock_slot, plus
from tests.support.exact_epochs import ask
from tests.support.membership import Person, World
from tests.support.steps import finish

NAMED = "nodes name the writer w3 as the cause"


@pytest.mark.parametrize(("rivals", "is_named"), [(["w3"] * 4, True), (["w3", "w2", "w1", "w1"], False)])
def test_a_writer_that_raises_ballots_is_named(rivals: list[str], is_named: bool) -> None:
    world = World(exact_configuration())
    answer = world.ask

    def outbid(source: bytes, target: bytes, request: m.Request) -> m.Reply | None:
        rival = key_of(rivals[world.first.node_by_key(target).index]).public
        ballot = max(getattr(request, "ballot", b""), stamp_of(world.now_us, rival, 0))
        promised = stamp_of(stamp_time(ballot) + 1000, rival, 0)
        world.nodes[target].node.slots.instances.put(lock_slot(), Instance(promised))
        return answer(source, target, request)

    world.ask = outbid
    outcome = ask(Person(world, "w1"), plus())
    assert isinstance(outcome, Failed)
    assert (NAMED in outcome.detail, "name the writer" in outcome.detail) == (is_named, is_named)


@pytest.mark.parametrize(("writer", "is_named"), [("w1", True), ("w3", False)])
def test_a_writer_that_fills_a_key_is_named_to_others(
    monkeypatch: pytest.MonkeyPatch, writer: str, is_named: bool
) -> None:
    monkeypatch.setattr(type(FIELD_TYPES["map"]), "fields_max", 3)
    cluster = fields.cluster_of()
    filler, victim = cluster.client("w3"), cluster.client(writer)
    for name in (b"a", b"b", b"c"):
        finish(filler, fields.put(filler, "map", name))
    outcome = finish(victim, fields.put(victim, "map", b"d"))
    assert isinstance(outcome, Failed)
    assert (NAMED in outcome.detail, "w3" in outcome.detail) == (is_named, is_named)
