"""Administrators sign a plan of spares, and the supervisor follows it. Each epoch gets only one successor."""

import asyncio
from pathlib import Path

import pytest

from quorumcache.cli import exit_codes
from quorumcache.client import Client
from quorumcache.core.config.succession import check_link
from quorumcache.errors import ConfigurationError, KeyFileError
from quorumcache.files.signing import write_draft
from quorumcache.files.spares import choose, read_plan
from quorumcache.ops.supervisor import Supervisor
from quorumcache.wire.keys import verify
from tests.support.changing_cluster import live
from tests.support.cluster import key_of
from tests.support.command_line import run

KEYS = [key_of(f"spare {i}") for i in range(2)]
SPARES = [f"{key.public.hex()}@127.0.0.1:{8000 + i}" for i, key in enumerate(KEYS)]
REFUSED = exit_codes.EXIT_MISUSE


def command(cluster: Path, *arguments: object, code: int = exit_codes.EXIT_OK) -> str:
    ended, output = run(*arguments, "--cluster", cluster)
    assert ended == code, output
    return " ".join(output.split())


def admin(cluster: Path, *arguments: object, key: str = "admin", code: int = exit_codes.EXIT_OK) -> str:
    return command(cluster, "admin", *arguments, "--yes", "--key", cluster / f"keys/{key}.key", code=code)


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    run("init", tmp_path / "c")
    return tmp_path / "c"


def test_a_plan_needs_as_many_administrators_as_any_change(tmp_path: Path) -> None:
    cluster, file = tmp_path / "c", tmp_path / "c/spares.json"
    run("init", cluster, "--admins", "a,b,c")
    admin(cluster, "sign-spares", *SPARES, key="admin-a")
    assert "1 more administrator" in command(cluster, "supervise", code=REFUSED)
    admin(cluster, "sign-spares", key="admin-b")
    signed = read_plan(file)
    check_link(choose(signed, file, signed.plan.first, "n2"), signed.plan.first, verify)
    assert file.stat().st_mode & 0o777 == 0o600
    file.write_text(file.read_text().replace('"down_s":300', '"down_s":1'))
    assert "2 more administrator" in command(cluster, "supervise", code=REFUSED)


def test_only_one_successor_of_an_epoch_is_chosen_even_after_a_restart(cluster: Path) -> None:
    admin(cluster, "sign-spares", *SPARES)
    file = cluster / "spares.json"
    signed = read_plan(file)
    assert choose(signed, file, signed.plan.first, "n1") == choose(signed, file, signed.plan.first, "n1")
    with pytest.raises(ConfigurationError, match="replacement of n1 has begun"):
        choose(signed, file, signed.plan.first, "n2")


@pytest.mark.parametrize("is_used", [False, True])
def test_no_other_change_is_signed_until_the_plan_is_withdrawn(cluster: Path, is_used: bool) -> None:
    admin(cluster, "sign-spares", *SPARES)
    file = cluster / "spares.json"
    if is_used:
        write_draft(cluster / "cluster.toml", choose(read_plan(file), file, read_plan(file).plan.first, "n1"))
    command(cluster, "admin", "add-namespace", "more")
    assert "plan of spares" in admin(cluster, "sign", code=REFUSED)
    assert "has another plan" in admin(cluster, "sign-spares", SPARES[1], code=REFUSED)
    admin(cluster, "withdraw", file, "--deleted")
    assert not file.exists()
    admin(cluster, "sign")
    assert "already signed another" in admin(cluster, "sign-spares", SPARES[1], code=REFUSED)
    assert not file.exists()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["abc@host:1"], "PUBLIC_KEY@HOST:PORT"),
        ([SPARES[0], SPARES[0]], "no other node has"),
        ([SPARES[0] + "99"], "address"),
        ([SPARES[0], "--only", "n9"], "'n9' is not a node"),
        ([], "no such file"),
    ],
)
def test_a_wrong_plan_is_refused_and_the_key_can_sign_another(cluster: Path, arguments: list[str], why: str) -> None:
    assert why in admin(cluster, "sign-spares", *arguments, code=REFUSED)
    admin(cluster, "sign-spares", SPARES[0])


async def test_a_dead_node_is_replaced_but_not_by_a_dry_run(tmp_path: Path) -> None:
    async with live(tmp_path, is_new=True, op_time_us=20_000_000) as cluster:
        at, file = tmp_path / "c", tmp_path / "c/spares.json"
        cluster.founded.write(at)
        admin(at, "sign-spares", f"{KEYS[0].public.hex()}@127.0.0.1:{cluster.spare[0]}", "--down-for", 1)
        await cluster.running.pop(cluster.configuration.nodes[1].key).stop()
        assert "n1 is down: if that lasts for 1 s" in await asyncio.to_thread(command, at, "supervise", "--dry-run")
        assert {node.status()["epoch"] for node in cluster.running.values()} == {1}
        supervisor = Supervisor(cluster.configuration, file)
        while not (name := (await supervisor.look()).replace):  # noqa: ASYNC110 - polling is the supervisor's job
            await asyncio.sleep(0.5)
        file.rename(at / "away")
        with pytest.raises(KeyFileError, match="no such file"):
            await supervisor.replace(name)
        (at / "away").rename(file)
        await supervisor.replace(name)
        await cluster.join(KEYS[0])
        async with Client(cluster.signed, key=at / "keys/writer-alice.key") as client:
            await client.set("k", b"v")
            assert client.configuration.nodes[1].key == KEYS[0].public


async def test_a_dry_run_fails_if_the_node_of_an_interrupted_replacement_answers_again(tmp_path: Path) -> None:
    async with live(tmp_path, is_new=True) as cluster:
        at, file = tmp_path / "c", tmp_path / "c/spares.json"
        cluster.founded.write(at)
        admin(at, "sign-spares", SPARES[0])
        choose(read_plan(file), file, cluster.configuration, "n1")
        output = await asyncio.to_thread(command, at, "supervise", "--dry-run", code=exit_codes.EXIT_UNAVAILABLE)
        assert "n1 answers again" in output
