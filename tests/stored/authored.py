"""Stores the forms that show who made a value, or on which condition, and checks them in a later version."""

from datetime import date
from pathlib import Path

import pytest

from quorumcache import Client, check_proof
from quorumcache.core.config.authors import author_of
from quorumcache.core.model import header_stamp, header_writer, is_conditional
from quorumcache.driver.exact.transaction import Transaction
from quorumcache.files.founding import writer_key_path
from quorumcache.frameworks import site_pickles

LARGE = bytes(1 << 20) + b"end"
OBJECT = date(2000, 1, 1)
SECRETS = ["the site's secret"]


class GivenUp(Exception):
    """Ends a transaction after its first attempt was rolled back."""


async def store(cluster: Path) -> None:
    """Store the values in a cluster with the writers default and bob."""
    async with (
        Client(cluster, key=writer_key_path(cluster, "default"), timeout=30) as client,
        Client(cluster, key=writer_key_path(cluster, "bob"), timeout=30) as bob,
    ):
        await _roll_back(client.within("exact"), bob.within("exact"))
        await client.get_or_set("loaded", lambda: b"once", ttl=None)

        @client.cached(ttl=None, key="large result", tags=["model"])
        async def compute() -> bytes:
            return LARGE

        await compute()
        (cluster / "large result.proof").write_bytes(await compute.proof())
        await client.set("object", site_pickles.dump(b"object", OBJECT, SECRETS, client._operations))


async def _roll_back(exact: Client, bob: Client) -> None:
    """Leave bob's value of "a rollback" with the signature of `exact`."""
    await bob.set("a rollback", b"bob's")

    async def overtaken(transaction: Transaction) -> None:
        if await transaction.get("z rollback") is not None:
            raise GivenUp
        await transaction.get("a rollback")
        await bob.set("z rollback", b"first")
        transaction.set("a rollback", b"never")
        transaction.set("z rollback", b"never")

    with pytest.raises(GivenUp):
        await exact.transact(overtaken)
    await exact.get("a rollback")


async def check(cluster: Path) -> None:
    """Check the values with the cluster's read-only key, and with the key that wrote them."""
    async with (
        Client(cluster, key=cluster / "keys" / "read-only.key") as reader,
        Client(cluster, key=writer_key_path(cluster, "default")) as writer,
    ):
        exact = reader.within("exact")
        signed = await exact.get("a rollback", with_writer=True)
        assert (signed.value, signed.writer) == (b"bob's", "bob")
        assert author_of(header := await _header(exact, "a rollback")) != header_writer(header)
        assert await reader.get("loaded") == b"once"
        assert is_conditional(header_stamp(await _header(reader, "loaded")))
        assert await writer.get_or_set("large result", lambda: b"a miss", ttl=None, tags=["model"]) == LARGE
        assert check_proof((cluster / "large result.proof").read_bytes(), cluster=cluster).value == LARGE
        stored = await reader.get("object")
        assert site_pickles.load(b"object", stored, SECRETS, reader._operations, None) == OBJECT
        assert site_pickles.load(b"object", stored, [], writer._operations, None) == OBJECT


async def _header(client: Client, key: str) -> bytes:
    return (await client._operations.read(client._operations.slot(key))).header
