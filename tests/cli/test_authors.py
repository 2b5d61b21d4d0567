"""Everything that names or judges the writer of an exact value goes by its author, and not by who stored it last."""

import pytest

from quorumcache import InvalidProof, check_proof
from quorumcache.cli.exit_codes import EXIT_OTHER
from quorumcache.client import Client
from quorumcache.core.client.exact.draft import Swap
from quorumcache.core.client.outcome import Decided, Found
from quorumcache.core.client.transaction.marks import Content, Mark, TransactionIdentity
from quorumcache.core.config import amend
from quorumcache.core.model import header_writer
from tests.cli.test_revocation import Leak, leak  # noqa: F401 - a fixture
from tests.support.backups import run_beside


@pytest.fixture
async def site(leak: Leak) -> Leak:  # noqa: F811
    """Return a cluster in which each of alice and bob has stored the other's value again, by undoing a transaction."""
    async with leak.client("alice") as alice, leak.client("bob") as bob:
        for key, author, reader in (("of alice", alice, bob), ("of bob", bob, alice)):
            await author.within("exact").set(key, b"value")
            await _abandon_transaction(author.within("exact"), key)
            assert await reader.within("exact").get(key) == b"value"
            assert header_writer((await _read(reader.within("exact"), key)).header) == reader.writer
    return leak


async def _read(client: Client, key: str) -> Found:
    found = await client._operations.read(client._operations.slot(key))
    assert isinstance(found, Found)
    return found


async def _abandon_transaction(client: Client, key: str) -> None:
    found = await _read(client, key)
    assert client.writer is not None
    mark = Mark(TransactionIdentity(client.writer, b"", 0, key.encode(), b""), Content(found.salted, 0), None)
    outcome = await client._operations.compare_and_set(client._operations.slot(key), Swap(found.header, mark.change(0)))
    assert isinstance(outcome, Decided)


async def test_reads_and_explanations_name_the_author(site: Leak) -> None:
    async with site.client("bob") as bob:
        exact = bob.within("exact")
        assert (await exact.get("of alice", with_writer=True)).writer == "alice"
        assert (await exact.explain("of alice")).writer == "alice"
        await site.change(amend.revoke_writer, "alice")
        assert await exact.get_many(["of alice", "of bob"]) == {"of bob": b"value"}
        assert (await exact.scan("of")).keys == ["of bob"]
        assert [(await exact.explain(key)).state for key in ("of alice", "of bob")] == ["revoked", "value"]


async def test_whoever_trusts_no_node_is_told_of_the_signer_too(site: Leak) -> None:
    async with Client(site.cluster.signed, key=site.cluster.founded.writers["bob"], verify=True) as bob:
        exact = bob.within("exact")
        assert (await exact.get("of alice", with_writer=True)).writer == "alice, bob"
        _, proof = await exact.get("of alice", with_proof=True)
    assert check_proof(proof, cluster=site.place).writer == "alice, bob"
    await site.change(amend.revoke_writer, "alice")
    with pytest.raises(InvalidProof, match="alice is revoked"):
        check_proof(proof, cluster=site.place)


async def test_a_restore_leaves_out_what_a_revoked_writer_wrote(site: Leak) -> None:
    options = (site.place / "backup", "--cluster", site.place, "--key", site.place / "keys/writer-bob.key")
    await run_beside("backup", *options)
    async with site.client("bob") as bob:
        await bob.within("exact").delete_many(["of alice", "of bob"])
        await site.change(amend.revoke_writer, "alice")
        await run_beside("restore", *options, "--overwrite", code=EXIT_OTHER)
        assert await bob.within("exact").get_many(["of alice", "of bob"]) == {"of bob": b"value"}


async def test_a_backup_keeps_the_authors_inside_an_unfinished_transaction(site: Leak) -> None:
    options = (site.place / "backup", "--cluster", site.place, "--key", site.place / "keys/writer-bob.key")
    async with site.client("alice") as alice, site.client("bob") as bob:
        await _abandon_transaction(alice.within("exact"), "of bob")
        await _abandon_transaction(bob.within("exact"), "of alice")
        await run_beside("backup", *options)
        await bob.within("exact").delete_many(["of alice", "of bob"])
        await site.change(amend.revoke_writer, "alice")
        await run_beside("restore", *options, code=EXIT_OTHER)
        assert await bob.within("exact").get_many(["of alice", "of bob"]) == {"of bob": b"value"}
