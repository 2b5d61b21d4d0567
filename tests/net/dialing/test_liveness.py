"""A silent session is replaced soon after the network works again. A session that is only slow is kept."""

import asyncio
import contextlib
import random
from collections.abc import Callable

import pytest

from quorumcache import Client
from quorumcache.errors import Unavailable
from quorumcache.net import pings
from quorumcache.net.dialing import liveness
from quorumcache.net.dialing.link import Link
from quorumcache.net.dialing.liveness import PING_LOOKS, SLOW_LOOKS_MAX, STALLED_LOOKS, Liveness, Redial
from tests.support.cut_network import CutCluster, cut_cluster


def looks_until_stalled(state: Liveness, *, unanswered_bytes: int = 100) -> int:
    for count in range(1, 1000):
        state.look(heard=-1, asked=1, unanswered_bytes=unanswered_bytes)
        if state.is_stalled:
            return count
    raise AssertionError("the session never stalls")


def test_a_node_that_owes_an_answer_gets_one_ping_and_then_its_session_stalls() -> None:
    state = Liveness()
    looks = [(state.look(heard=-1, asked=1, unanswered_bytes=9), state.is_stalled) for _ in range(STALLED_LOOKS)]
    assert [number for number, (is_ping, _) in enumerate(looks, 1) if is_ping] == [PING_LOOKS]
    assert [number for number, (_, is_stalled) in enumerate(looks, 1) if is_stalled] == [STALLED_LOOKS]
    state.look(heard=1, asked=1, unanswered_bytes=9)
    assert not state.is_stalled


def test_a_request_that_the_node_holds_costs_one_ping() -> None:
    state, pongs = Liveness(), 0
    for _ in range(int(pings.IDLE_S / liveness.LOOK_EVERY_S)):
        pongs += state.look(heard=pongs, asked=1, unanswered_bytes=9)
        assert not state.is_stalled
    assert pongs == 1


def test_an_idle_session_stalls_and_dies_if_its_ping_is_not_answered() -> None:
    state = Liveness()
    assert looks_until_stalled(state, unanswered_bytes=0) == pings.IDLE_S / liveness.LOOK_EVERY_S + STALLED_LOOKS
    assert not state.is_dead
    for _ in range(int(pings.PONG_S_MAX / liveness.LOOK_EVERY_S)):
        assert not state.look(heard=-1, asked=1, unanswered_bytes=0)
    assert state.is_dead


def test_large_requests_get_more_time_up_to_a_limit() -> None:
    assert looks_until_stalled(Liveness(), unanswered_bytes=1 << 30) == STALLED_LOOKS + SLOW_LOOKS_MAX


def test_doubtful_replacements_double_the_wait_and_answers_restore_it() -> None:
    state = Liveness()
    for factor in (1, 2, 4):
        assert looks_until_stalled(state) == factor * STALLED_LOOKS
        state.opened(is_doubtful=True)
    for heard in (*range(8 * STALLED_LOOKS), -1):
        state.look(heard=heard, asked=1, unanswered_bytes=0)
    assert looks_until_stalled(state) == STALLED_LOOKS


def test_attempts_follow_quickly_only_after_a_session_has_fallen_silent() -> None:
    state = Liveness()
    looks_until_stalled(state)
    assert state.dial_every_s == liveness.DIAL_EVERY_S
    state.opened(is_doubtful=False)
    assert state.dial_every_s == liveness.PATIENT_DIAL_EVERY_S


def test_an_idle_session_needs_no_look_until_its_ping_is_due() -> None:
    state = Liveness()
    state.look(heard=-1, asked=1, unanswered_bytes=0)
    assert not state.quiet_s(unanswered_bytes=9)
    state.slept(state.quiet_s(unanswered_bytes=0))
    assert state.look(heard=-1, asked=1, unanswered_bytes=0)
    assert not state.quiet_s(unanswered_bytes=0)


@pytest.mark.parametrize("is_needed", [False, True])
def test_an_absent_node_is_dialed_one_to_three_times_a_second(is_needed: bool) -> None:
    redial = Redial()
    pauses_s = [redial.after_absence(was_needed=is_needed)[not is_needed] for _ in range(5000)]
    assert pauses_s[0] < 0.2
    assert 1 / 3 <= 0.75 * min(pauses_s[2:]) < max(pauses_s) <= 1


@pytest.fixture
def _short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness, "LOOK_EVERY_S", 0.02)
    monkeypatch.setattr(liveness, "DIAL_EVERY_S", 0.1)


async def client_of(cluster: CutCluster) -> Client:
    return await Client.connect(cluster.founded.signed, key=cluster.founded.writers["default"])


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(15):
        while not condition():  # noqa: ASYNC110 - these conditions have no event
            await asyncio.sleep(0.01)


@pytest.mark.usefixtures("_short_timers")
@pytest.mark.parametrize("tls", [True, False])
async def test_a_call_from_the_time_of_a_cut_ends_well_after_it(tls: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the old session nor the attempts during the cut ever answer or time out."""
    monkeypatch.setattr(pings, "PONG_S_MAX", 3600)
    monkeypatch.setattr(liveness, "CONNECT_S_MAX", 3600)
    async with cut_cluster(0, tls=tls) as cluster, await client_of(cluster) as client:
        await client.set("k", b"old")
        cluster.cut(True)
        before = cluster.proxies[0].connections_count
        call = asyncio.ensure_future(client.set("k", b"new"))
        await until(lambda: cluster.proxies[0].connections_count >= before + 2)
        cluster.cut(False)
        await call
        assert await client.get("k") == b"new"
        await until(lambda: cluster.nodes[0].server.sessions_count == 1)


@pytest.mark.usefixtures("_short_timers")
async def test_a_client_works_after_a_cut_that_has_ended_its_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pings, "IDLE_S", 0.1)
    monkeypatch.setattr(pings, "PONG_S_MAX", 0.2)
    monkeypatch.setattr(liveness, "CONNECT_S_MAX", 0.3)
    monkeypatch.setattr(liveness, "RETRY_S_MAX", 3600)
    async with cut_cluster(0) as cluster, await client_of(cluster) as client:
        cluster.cut(True)
        await until(lambda: "no answer within" in client.unreachable.get("n0", ""))
        cluster.cut(False)
        async with asyncio.timeout(15):
            while True:
                with contextlib.suppress(Unavailable):
                    assert await client.get("k") is None
                    break


@pytest.mark.usefixtures("_short_timers")
async def test_a_slow_first_handshake_gets_no_rival(monkeypatch: pytest.MonkeyPatch) -> None:
    open_session = Link._open

    async def slow(link: Link) -> object:
        session = await open_session(link)
        await asyncio.sleep(3 * liveness.DIAL_EVERY_S)
        return session

    monkeypatch.setattr(Link, "_open", slow)
    async with cut_cluster(0) as cluster, await client_of(cluster):
        assert cluster.proxies[0].connections_count == 1


@pytest.mark.thorough
async def test_nodes_reach_each_other_again_after_a_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pings, "PONG_S_MAX", 3600)

    def reachable() -> set[bool]:
        return {peer["reachable"] for node in cluster.nodes for peer in node.status()["peers"].values()}

    async with cut_cluster(1) as cluster:
        await until(lambda: reachable() == {True})
        cluster.cut(True)
        await until(lambda: reachable() == {False})
        cluster.cut(False)
        await until(lambda: reachable() == {True})


@pytest.mark.parametrize("way", ["to the node", "from the node"])
async def test_a_large_value_passes_a_slow_network(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The value takes many times as long as a session may be silent at first."""
    value = random.Random(1).randbytes(200_000)
    async with cut_cluster(0) as cluster, await client_of(cluster) as client:
        await client.set("k", value)
        monkeypatch.setattr(liveness, "LOOK_EVERY_S", 0.02)
        await asyncio.sleep(0.25)
        proxy, link = cluster.proxies[0], client._engine.links[0]
        if way == "to the node":
            proxy.pauses_s = (0.01, 0)
            await client.set("other", value)
        else:
            proxy.pauses_s, heard = (0, 0.01), link._heard_count
            assert await client.get("k") == value
            assert link._heard_count > heard + 10, "each part of the value ends the silence"
