"""Clients work over slow links, and lose nothing on fast ones (§14b). All times are virtual."""

import asyncio
import os

import pytest

from quorumcache.core.config import NamespaceInfo
from quorumcache.core.messages import CommitReply
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.wire import codec
from tests.support.slow_links import Wire, error_of, far_client, seconds_of, values_of


@pytest.mark.parametrize(
    ("count", "size_bytes"), [(1, 3_000_000), pytest.param(300, 10_000, marks=pytest.mark.thorough)]
)
async def test_a_bulk_write_takes_about_the_time_of_four_copies(count: int, size_bytes: int) -> None:
    values = values_of(count, size_bytes)
    async with far_client([Wire(10)] * 4) as client:
        assert 7.2 < await seconds_of(client.set_many(values)) < 12
        assert await client.get("k0") == values["k0"]


async def test_a_slow_upload_keeps_its_session() -> None:
    """A new session would begin the value again."""
    async with far_client([wire := Wire(0.2)], f=0, op_time=30) as client:
        await client.set("k", os.urandom(100_000))
    assert 100_000 < wire.up.carried_bytes < 120_000


async def test_a_read_awaits_two_copies_at_most() -> None:
    """One copy takes 1.6 s, and four take longer than op_time."""
    async with far_client([Wire(1)] * 4, values := values_of(1, 200_000)) as client:
        assert await client.get("k0") == values["k0"]


async def test_a_large_value_is_read_in_rounds_that_fit_the_link() -> None:
    async with far_client([Wire(1)] * 4, values := values_of(1, 1_200_000)) as client:
        assert await client.get("k0") == values["k0"]


async def test_a_large_read_ends_if_not_even_one_page_can_arrive() -> None:
    async with far_client([Wire(0.08)] * 4, values_of(1, 1_200_000)) as client, asyncio.timeout(30):
        with pytest.raises(Unavailable, match="slow link"):
            await client.get("k0")


async def test_a_read_that_cannot_pass_says_why_and_blocks_no_later_call() -> None:
    async with far_client([Wire(1)] * 4, values_of(1, 1_000_000)) as client:
        with pytest.raises(Unavailable, match=r"the nodes agreed, but .* slow link"):
            await client.get("k0")
        assert await seconds_of(client.get("small")) < 1


@pytest.mark.parametrize("namespace", ["default", "exact"])
async def test_a_write_that_cannot_pass_says_why_and_blocks_no_later_call(namespace: str) -> None:
    async with far_client([Wire(1)] * 4) as client:
        with pytest.raises(OutcomeUnknown, match=r"slow link .* 1,000,000 bytes have to reach 3 nodes"):
            await client.namespace(namespace).set("k", b"v" * 1_000_000)
        assert await seconds_of(client.get("small")) < 2


async def test_an_outage_is_not_called_a_slow_link() -> None:
    async with far_client(wires := [Wire(1000) for _ in range(4)]) as client:
        wires[0].cut()
        wires[1].cut()
        errors = await asyncio.gather(error_of(client.set("k", bytes(500_000))), error_of(client.get("small")))
        assert not any("slow link" in str(error) for error in errors)


async def test_a_node_that_trickles_delays_no_read() -> None:
    wires = [Wire(1000, 0.002) for _ in range(4)]
    async with far_client(wires, values := values_of(1, 200_000)) as client:
        wires[0].down.mbit = 0.3
        for _ in range(12):
            async with asyncio.timeout(0.3):
                assert await client.get("k0") == values["k0"]


async def test_a_fast_link_is_measured_only_once() -> None:
    async with far_client([Wire(10_000, 0.1)] * 4) as client:
        assert await seconds_of(client.set_many(values_of(100, 10_000))) < 0.69  # Six round trips.
        await asyncio.sleep(3)
        assert await seconds_of(client.set_many(values_of(100, 10_000))) < 0.29


async def test_the_first_large_read_on_a_fast_link_has_whole_rounds() -> None:
    async with far_client([Wire(10_000, 0.2)] * 4, values := values_of(1, 1_200_000)) as client:
        async with asyncio.timeout(0.59):  # The root, and then all pages.
            assert await client.get("k0") == values["k0"]


async def test_writes_in_mode_primary_travel_together() -> None:
    """No quorum answers them, so they measure nothing. One value in each round trip would take 1.2 s."""
    async with far_client([Wire(1000)] * 4, namespaces=[NamespaceInfo("quick", mode="primary")]) as client:
        assert await seconds_of(client.namespace("quick").set_many(values_of(40, 50_000))) < 0.5


@pytest.mark.parametrize(("cut_s", "took_s_max"), [(0, 7.5), (0.04, 10.5)])
async def test_the_first_bulk_write_fails_soon_in_an_outage(cut_s: float, took_s_max: float) -> None:
    async with far_client(wires := [Wire(1000) for _ in range(4)]) as client:
        for wire in wires[:2]:
            asyncio.get_running_loop().call_later(cut_s, wire.cut)
        assert await seconds_of(error_of(client.set_many(values_of(100, 10_000)))) < took_s_max


async def test_a_bulk_write_fails_soon_if_nodes_confirm_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    decode = codec.decode_replies
    async with far_client([Wire(1000)] * 4) as client:
        monkeypatch.setattr(
            codec, "decode_replies", lambda data: [x for x in decode(data) if type(x) is not CommitReply]
        )
        assert await seconds_of(error_of(client.set_many(values_of(100, 10_000)))) < 10.5


@pytest.mark.thorough
@pytest.mark.parametrize(("op_time", "round_trip_s"), [(1, 0.15), (0.5, 0.08)])
async def test_a_short_op_time_does_not_hold_back_steady_writes(op_time: float, round_trip_s: float) -> None:
    async with far_client([Wire(1000, round_trip_s)] * 4, op_time=op_time) as client:
        calls = []
        for key, value in values_of(200, 100_000).items():
            calls.append(asyncio.create_task(seconds_of(client.set(key, value))))
            await asyncio.sleep(0.025)
        assert max((await asyncio.gather(*calls))[100:]) < 3 * round_trip_s
