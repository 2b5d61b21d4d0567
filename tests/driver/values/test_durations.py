"""Durations that callers give: common forms are understood, and any other is refused with an example."""

import enum
import math
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumcache.client import Client, SyncClient
from quorumcache.client.backing import WriteThrough
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.values.arguments import seconds_of
from quorumcache.errors import InvalidValue
from quorumcache.testing import LocalCluster
from tests.support.stores import FakeStore


class Ttl(enum.IntEnum):
    MINUTE = 60


class TtlText(enum.StrEnum):
    MINUTE = "1m"


@pytest.mark.parametrize(
    ("duration", "seconds"),
    [
        (60, 60),
        (0.5, 0.5),
        (math.inf, math.inf),
        (Ttl.MINUTE, 60),
        (TtlText.MINUTE, 60),
        (Decimal("1.5"), 1.5),
        (Fraction(1, 4), 0.25),
        (timedelta(days=1, milliseconds=500), 86_400.5),
        ("250ms", 0.25),
        ("10m", 600),
        ("1.5h", 5400),
        ("1h30m", 5400),
        ("1h 30 m", 5400),
        ("2d", 172_800),
        ("1w", 604_800),
    ],
)
def test_a_time_as_people_write_it(duration: Any, seconds: float) -> None:
    assert seconds_of(duration, "ttl") == seconds


@pytest.mark.parametrize(
    "duration",
    [
        *(0, -1, math.nan, True, None, b"60", [60], 10**400, 10**5000, Decimal("sNaN"), timedelta(0), timedelta(-1)),
        *("", "m", "60", "10 minutes", "10M", "1_000", "-5s", "1e3", "inf", "m10", "٣s", "0s", "5s,"),
    ],
    ids=lambda duration: type(duration).__name__,
)
def test_an_invalid_duration_is_refused_with_examples(duration: Any) -> None:
    with pytest.raises(InvalidValue, match=r"^ttl is .*above 0: seconds, a timedelta, or text like '90s'"):
        seconds_of(duration, "ttl")


def test_zero_is_a_time_only_if_the_caller_allows_it() -> None:
    assert seconds_of("0s", "wait", or_zero=True) == 0
    with pytest.raises(InvalidValue, match="of 0 or more"):
        seconds_of(-1, "wait", or_zero=True)


@given(st.integers(0, 99), st.integers(0, 23), st.integers(0, 59), st.integers(1, 59))
def test_text_and_timedelta_mean_the_same(days: int, hours: int, minutes: int, seconds: int) -> None:
    text = f"{days}d{hours}h{minutes}m{seconds}s"
    assert seconds_of(text, "ttl") == timedelta(days, seconds, 0, 0, minutes, hours).total_seconds()


async def test_every_call_takes_such_times(client: Client) -> None:
    minute = timedelta(minutes=1)
    await client.set("k", b"v", ttl=minute)
    assert 50 < (await client.ttl("k") or 0) <= 60
    assert await client.touch("k", "2m")
    assert 110 < (await client.ttl("k") or 0) <= 120
    await client.set_many({"k": b"v"}, ttl=Ttl.MINUTE)
    assert 50 < (await client.ttl("k") or 0) <= 60
    await client.get_or_set("made", lambda: b"v", "1m", stale=minute, timeout="5s", cache_timeout=minute)
    assert 50 < (await client.ttl("made") or 0) <= 60
    view = client.namespace(ttl="1h", timeout=minute)
    await view.set("k", b"v")
    assert 3000 < (await client.ttl("k") or 0) <= 3600
    assert await view.get_or_set("made too", lambda: b"v", stale="1m") == b"v"
    await client.near(staleness="500ms").get("k")
    async with WriteThrough(client, FakeStore(), ttl="1m", missing_ttl=minute, cache_timeout="5s") as rows:
        await rows.set("row", b"v")
        await rows.close(timeout="1s")
    assert 50 < (await client.ttl("row") or 0) <= 60
    async with client.watch("w", interval="10ms") as watch:
        assert await watch.next("0s") is None


async def test_the_result_of_ttl_is_a_valid_ttl() -> None:
    """`ttl()` returns a value that can be used as a time to live, also `math.inf` for a key that does not expire."""
    spaces = (NamespaceInfo("maps", type="map"), NamespaceInfo("short", ttl_s_max=60))
    async with LocalCluster(tls=False, namespaces=spaces) as cluster:
        client = (await cluster.client()).namespace(ttl=60)
        await client.set("forever", b"v", ttl=math.inf)
        for key in ("forever", "ends"):
            ttl = await client.ttl("forever")
            assert ttl == math.inf
            await client.set(key, b"v", ttl=ttl)
        handle = client.map_("m")
        await handle.set("name", b"v")
        assert await handle.expire(await handle.ttl())
        with pytest.raises(InvalidValue, match="live 60 s at most"):
            await client.within("short").set("k", b"v", ttl=math.inf)


async def test_locks_and_connect_accept_these_durations_and_locks_refuse_infinity() -> None:
    async with LocalCluster(tls=False, namespaces=(NamespaceInfo("locks", type="exact"),), max_skew=0.02) as cluster:
        key = cluster.writers["default"]
        async with await Client.connect(cluster.signed, key=key, namespace="locks", timeout="10s") as client:
            async with client.lock("job", "1m", wait="1s") as lock:
                await lock.extend(timedelta(minutes=2))
                assert 60 < lock.left <= 120
                with pytest.raises(InvalidValue, match="a lock without an end"):
                    await lock.extend(math.inf)
            with pytest.raises(InvalidValue, match="a lock without an end"):
                client.lock("job", math.inf)


def test_the_blocking_client_accepts_a_duration_as_text(sync_client: SyncClient) -> None:
    sync_client.set("ttl", b"v", ttl="1m")
    assert 50 < (sync_client.ttl("ttl") or 0) <= 60


def test_a_time_of_numpy_counts_in_its_own_unit_or_is_refused() -> None:
    numpy = pytest.importorskip("numpy")
    for count, unit in ((2 * 10**9, "ns"), (2000, "ms"), (2, "s")):
        assert seconds_of(numpy.timedelta64(count, unit), "ttl") == 2
    for unclear in (
        numpy.timedelta64(1, "M"),
        numpy.timedelta64("NaT", "s"),
        numpy.array([1, 2], "m8[s]"),
        numpy.True_,
    ):
        with pytest.raises(InvalidValue, match="ttl is"):
            seconds_of(unclear, "ttl")
