"""Proofs of values and results of any size, and whom their reader trusts (docs/python/proofs.md)."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from typer.testing import CliRunner

from quorumcache import InvalidProof, InvalidValue, Misuse, SyncClient, check_proof
from quorumcache.cli.app import app
from quorumcache.client.large_values.layout import layout_of
from quorumcache.core.config import NamespaceInfo, SignedConfiguration, amend, to_toml
from quorumcache.core.model import PUT, SALT_BYTES
from quorumcache.core.types.envelopes import TAGGED
from quorumcache.testing import LocalCluster
from tests.support.backups import run_beside

LARGE = os.urandom((1 << 20) + 70_000)


@pytest.fixture
async def team() -> AsyncIterator[LocalCluster]:
    spaces = [NamespaceInfo("exact", "exact")]
    async with LocalCluster(f=0, tls=False, op_time=30.0, writers=["ada", "eve"], namespaces=spaces) as cluster:
        yield cluster


def file_of(signed: SignedConfiguration, tmp_path: Path) -> Path:
    (file := tmp_path / "cluster.toml").write_text(to_toml(signed))
    return file


async def proof_by(team: LocalCluster, writer: str, value: bytes = b"v") -> bytes:
    client = await team.client(writer)
    await client.set("k", value)
    return (await client.get("k", with_proof=True))[1]


async def test_no_proof_is_valid_unless_its_reader_names_whom_to_trust(
    team: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (saved := tmp_path / "proof").write_bytes(proof := await proof_by(team, "ada"))
    monkeypatch.delenv("QUORUMCACHE_CLUSTER", raising=False)
    with pytest.raises(Misuse, match="pass cluster="):
        check_proof(proof)
    output = await run_beside("verify", saved, code=2)
    assert ("Unchecked" in output, "Valid" in output, "--cluster" in output) == (True, False, True)
    assert "Valid" in await run_beside("verify", saved, "--admin", team.configuration.admins[0].hex())
    await run_beside("verify", saved, "--admin", bytes(32).hex(), code=7)
    monkeypatch.setenv("QUORUMCACHE_CLUSTER", str(file_of(team.signed, tmp_path)))
    assert check_proof(proof).writer == "ada"
    assert "Valid" in CliRunner().invoke(app, ["verify", str(saved)]).output


async def test_a_revoked_writers_proof_is_not_valid_and_a_retired_writers_is(
    team: LocalCluster, tmp_path: Path
) -> None:
    (saved := tmp_path / "proof").write_bytes(proof := await proof_by(team, "eve"))
    retired, revoked = (
        team._sign(end(team.configuration, "eve")) for end in (amend.retire_writer, amend.revoke_writer)
    )
    assert check_proof(proof, cluster=retired).writer == "eve"
    with pytest.raises(InvalidProof, match="eve is revoked"):
        check_proof(proof, cluster=revoked)
    await run_beside("verify", saved, "--cluster", file_of(revoked, tmp_path), code=7)


@pytest.mark.parametrize("namespace", ["default", "exact"])
async def test_a_writer_cannot_get_its_page_attributed_to_another(team: LocalCluster, namespace: str) -> None:
    ada, eve = [await team.client(name, namespace=namespace) for name in ("ada", "eve")]
    await ada.set("k", LARGE)
    value, proof = await ada.get("k", with_proof=True)
    proven = check_proof(proof, cluster=team.signed)
    assert (value, proven.value, proven.key, proven.writer) == (LARGE, LARGE, b"k", "ada")

    operations = eve._operations
    root = await operations.read(slot := operations.slot("k"))
    await operations.write(layout_of(slot, root.salted[SALT_BYTES:]).pages[1], PUT, b"s" + b"forged" * 10, 0)
    value, proof = await ada.get("k", with_proof=True)
    proven = check_proof(proof, cluster=team.signed)
    assert (b"forged" in value, proven.value, proven.writer, proven.writer_key) == (True, value, "ada, eve", b"")
    assert (await ada.get("k", with_writer=True)).writer == "ada, eve"
    with pytest.raises(InvalidProof, match="eve is revoked"):
        check_proof(proof, cluster=team._sign(amend.revoke_writer(team.configuration, "eve")))


async def test_a_proof_with_other_pages_than_those_of_its_root_is_not_valid(team: LocalCluster) -> None:
    name, texts, (root, first, second, *rest) = msgspec.msgpack.decode(await proof_by(team, "ada", LARGE))
    of_later_value = msgspec.msgpack.decode(await proof_by(team, "ada", LARGE))[2][1]
    for pages in ([second, first], [first], [first, first], [of_later_value, second]):
        with pytest.raises(InvalidProof, match="not those of its value"):
            check_proof(msgspec.msgpack.encode([name, texts, [root, *pages, *rest]]), cluster=team.signed)
    with pytest.raises(InvalidProof, match="not those of its value"):
        check_proof(msgspec.msgpack.encode(["quorumcache proof 1", texts[0], root]), cluster=team.signed)


@pytest.mark.parametrize("result", [b"small", LARGE], ids=["small", "large"])
async def test_a_tagged_result_is_stored_and_has_a_proof_until_its_invalidation(
    team: LocalCluster, result: bytes
) -> None:
    cache, runs = await team.client("ada"), []

    @cache.cached(ttl="1h", key="frame:{number}", tags=["model"], version=3)
    async def frame(number: int) -> bytes:
        runs.append(number)
        return result

    assert await frame.proof(7) is None
    assert (await frame(7), await frame(7), runs) == (result, result, [7])
    proven = check_proof(await frame.proof(7), cluster=team.signed)
    assert (proven.key, proven.value, proven.writer) == (b"frame:7#v3", result, "ada")
    assert (await cache.get("frame:7#v3"), await cache.touch("frame:7#v3", 60)) == (None, False)
    await cache.invalidate_tags("model")
    assert await frame.proof(7) is None
    assert (await frame(7), runs) == (result, [7, 7])


async def test_a_blocking_function_has_a_proof(team: LocalCluster) -> None:
    def prove() -> bytes:
        with SyncClient(team.signed, key=team.writers["ada"]) as cache:
            double = cache.cached(lambda data: data * 2, key="double:{data}")
            double(b"x")
            return double.proof(b"x")

    assert check_proof(await asyncio.to_thread(prove), cluster=team.signed).value == b"xx"


async def test_a_proof_may_be_any_bytes_but_no_proof_is_not_valid(team: LocalCluster) -> None:
    """Drivers of databases return a memoryview, and `proof` returns None if no result is stored."""
    cache = await team.client("ada")
    await cache.set("k", b"v")
    _, proof = await cache.get("k", with_proof=True)
    assert check_proof(memoryview(proof), cluster=team.signed).value == b"v"
    for wrong in (None, "result.proof"):
        with pytest.raises(InvalidProof, match="a proof is bytes"):
            check_proof(wrong, cluster=team.signed)


async def test_a_large_value_cannot_pass_for_a_tagged_result(team: LocalCluster) -> None:
    with pytest.raises(InvalidValue, match="mark a result with tags"):
        await (await team.client("ada")).set("k", TAGGED + LARGE)


async def test_each_version_of_a_function_has_its_own_keys(team: LocalCluster) -> None:
    cache = await team.client("ada")

    async def echo(text: bytes) -> bytes:
        return text

    for key in (None, "echo:{text}", lambda text: b"echo:" + text):
        plain, first, second = (cache.cached(echo, key=key, version=version) for version in (None, 1, "2.0"))
        assert len({each.key_of(b"x") for each in (plain, first, second)}) == 3
        assert first.key_of(b"x").startswith(plain.key_of(b"x"))
    first, second = (cache.cached(echo, key="echo:{text}", version=version) for version in (1, 11))
    assert (await first(b"x"), await second(b"x"), await first.clear(), await second.clear()) == (b"x", b"x", 1, 1)
    with pytest.raises(Misuse, match="version"):
        cache.cached(echo, version="1#v2")
