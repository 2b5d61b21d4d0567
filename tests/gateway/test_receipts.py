"""The receipts of Idempotency-Keys have a bound, and outlast gateways and keys."""

import asyncio
import json
from base64 import b64encode
from hashlib import blake2b
from pathlib import Path

import pytest

from quorumcache import Client
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import PUT, SALT_BYTES, slot_of
from quorumcache.core.types.pages import TOKEN_END
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.gateway import receipt_bucket
from quorumcache.gateway.conditions import NO_CONDITION
from quorumcache.gateway.receipt_bucket import BUCKET_BYTES_MAX, BUCKETS_COUNT, Bucket, Receipt
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from tests.gateway.test_http_changes import asking
from tests.support.changing_cluster import live

DAY_S = 24 * 3600
SALE = "PATCH", "counters/sales", "30", "order-7"
TAG = f'"{"ab" * 16}"'


@pytest.fixture
def one_bucket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipt_bucket, "BUCKETS_COUNT", 1)


def bucket_at(now_s: int, stored: bytes = b"") -> Bucket:
    return Bucket(stored, now_s, DAY_S, BUCKET_BYTES_MAX)


def test_the_stored_form_of_a_bucket_stays() -> None:
    stored = b"\x82\xc4\x08first...\xc4\x18\0\0\0\x07req1" + b"\xab" * 16 + b"\xc4\x08second..\xc4\x19\0\0\0\x07req2"
    stored += b"r" * 17
    bucket = bucket_at(7)
    assert bucket.put(b"first...", Receipt.closed(b"req1", TAG))
    assert bucket.put(b"second..", Receipt(b"req2", b"r" * 17))
    assert (bucket.encoded(), BUCKETS_COUNT) == (stored, 1024)
    first, second = map(bucket_at(8, stored).get, (b"first...", b"second.."))
    assert (first.tag, first.is_open, second.is_open) == (TAG, False, True)


def test_a_receipt_lasts_for_a_day() -> None:
    (bucket := bucket_at(0)).put(b"name", Receipt.closed(b"req1", None))
    assert [len(bucket_at(now_s, bucket.encoded())) for now_s in (DAY_S, DAY_S + 1)] == [1, 0]


def test_a_full_bucket_drops_its_oldest_receipt_but_none_of_the_last_minute() -> None:
    def put(number: int, now_s: int, stored: bytes) -> Bucket | None:
        bucket = bucket_at(now_s, stored)
        return bucket if bucket.put(number.to_bytes(8), Receipt.closed(b"req1", None)) else None

    stored, count = b"", 0
    while bucket := put(count, 0, stored):
        stored, count = bucket.encoded(), count + 1
    assert (count, put(count, 60, stored)) == (255, None)
    bucket = put(count, 61, stored)
    assert [bucket.get(number.to_bytes(8)) is not None for number in (0, 1, count)] == [False, True, True]
    assert (len(bucket.encoded()) <= BUCKET_BYTES_MAX, bucket.window_s()) == (True, 61)


@pytest.mark.usefixtures("one_bucket")
async def test_crowds_at_two_gateways_count_once_in_one_bucket() -> None:
    async with (
        LocalCluster(tls=False) as cluster,
        asking(client := await cluster.client()) as ask,
        asking(await cluster.client()) as other,
    ):
        for gateways in ((ask, other), (other, ask)):
            sent = (gateways[number % 2]("PATCH", "counters/sales", "1", f"order-{number}") for number in range(60))
            assert set(await asyncio.gather(*sent)) == {204}
        assert await client.counter("sales").value() == 60


@pytest.mark.usefixtures("one_bucket")
async def test_a_full_bucket_refuses_additions_for_a_minute_and_no_put(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receipt_bucket, "BUCKET_BYTES_MAX", 80)
    async with LocalCluster(f=0, tls=False) as cluster, asking(client := await cluster.client()) as ask:
        assert [await ask("PATCH", "counters/sales", "1", key) for key in "abcd"] == [204, 204, 204, 503]
        assert [await ask("PUT", "default/page", "1", key) for key in "efgh"] == [204] * 4
        async with asking(await cluster.client()) as other:
            assert await other("PATCH", "counters/sales", "1", "a") == 204
        await asyncio.sleep(62)
        assert await ask("PATCH", "counters/sales", "1", "d") == 204
        assert await client.counter("sales").value() == 4


@pytest.mark.usefixtures("one_bucket")
async def test_another_writer_cannot_keep_an_addition_from_running() -> None:
    async with LocalCluster(f=0, tls=False, writers=["a", "b"]) as cluster:
        client, rival = await cluster.client("a"), operations_of((await cluster.client("b")).namespace("exact"))
        slot = slot_of(b"exact", b"receipt a 0" + TOKEN_END)
        async with asking(client) as ask:
            assert await ask(*SALE) == 204
        await rival.write(slot, PUT, (await rival.read(slot)).salted[SALT_BYTES:], 0)
        async with asking(client) as ask:
            assert await ask(*SALE) == 204
        assert await client.counter("sales").value() == 60


@pytest.mark.parametrize("keeps_old", [False, True])
async def test_an_addition_counts_once_across_a_rotation_of_the_key(tmp_path: Path, keeps_old: bool) -> None:
    spaces = NamespaceInfo("counters", "counter"), NamespaceInfo("exact", "exact")
    async with live(tmp_path, namespaces=spaces, is_new=True, op_time_us=20_000_000) as cluster:
        old, new = cluster.founded.writers["bob"], SigningKey.generate()
        async with Client(cluster.signed, key=old) as client, asking(client) as ask:
            assert await ask(*SALE) == 204
        await cluster.change(amend.rotate_key(cluster.configuration, "bob", new.public, keeps_old=keeps_old))
        for key in (new, old) if keeps_old else (new,):
            async with Client(cluster.signed, key=key) as client, asking(client) as ask:
                assert (await ask(*SALE), await ask("PATCH", "counters/sales", "1", "order-8")) == (204, 204)
                assert await client.counter("sales").value() == 31


@pytest.mark.parametrize(("is_written", "status"), [(True, 204), (False, 504)])
async def test_a_receipt_of_0_13_0_still_counts(is_written: bool, status: int) -> None:
    name = blake2b(b"order-7", digest_size=16).hexdigest()
    request = blake2b(f"PATCH /v1/counters/sales {NO_CONDITION}\n30".encode(), digest_size=16).digest()
    receipt = {"request": b64encode(request).decode(), "attempt": "A" * 16, "is_written": is_written, "tag": None}
    async with LocalCluster(f=0, tls=False, writers=["a"]) as cluster, asking(client := await cluster.client()) as ask:
        slot = slot_of(b"exact", f"receipt a {name}".encode() + TOKEN_END)
        await operations_of(client.namespace("exact")).write(slot, PUT, json.dumps(receipt).encode(), 0)
        assert (await ask(*SALE), await ask("PATCH", "counters/sales", "31", "order-7")) == (status, 422)
        assert await client.counter("sales").value() == 0
