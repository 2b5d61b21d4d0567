"""`quorumcache admin apply` waits until the old nodes may be stopped, and can be repeated if it was interrupted."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorumcache.cli import exit_codes
from quorumcache.cli.admin import apply as module
from quorumcache.core.config import Configuration, NodeInfo
from quorumcache.files.founding import read_cluster_file
from quorumcache.ops import survey as surveying
from quorumcache.ops.survey import NodeReport
from quorumcache.wire.keys import SigningKey
from tests.support.command_line import run


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    """Return a cluster in epoch 2, after an `apply` that was killed while it waited.

    Node n1 was replaced. The replacement has the same name and address, but another key.
    """
    place = tmp_path / "c"
    at = ("--cluster", place)
    assert run("init", place)[0] == exit_codes.EXIT_OK
    assert run("admin", "replace-node", "n1", SigningKey.generate().public.hex(), *at)[0] == exit_codes.EXIT_OK
    assert run("admin", "sign", *at, "--key", place / "keys" / "admin.key", "--yes")[0] == exit_codes.EXIT_OK
    (place / "cluster.toml").rename(place / "cluster-epoch-1.toml")
    (place / "next.toml").rename(place / "cluster.toml")
    return place


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[NodeInfo], NodeReport]], None]:
    """Return a function that sets the nodes' answers. The clock advances by one second whenever it is read."""
    now_s = iter(range(10_000))
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: next(now_s), sleep=lambda _s: None))

    def set_(report: Callable[[NodeInfo], NodeReport]) -> None:
        async def survey(configuration: Configuration, *, timeout_s: float) -> list[NodeReport]:
            return [report(node) for node in configuration.nodes]

        monkeypatch.setattr(surveying, "survey", survey)

    return set_


@pytest.mark.parametrize("is_left_behind", [False, True])
def test_an_apply_that_was_interrupted_goes_on_waiting_when_it_is_repeated(
    cluster: Path, answers: Callable[[Callable[[NodeInfo], NodeReport]], None], is_left_behind: bool
) -> None:
    """The replaced node and its replacement are both called n1. A repeated `apply` still says which may be stopped.

    With `is_left_behind`, the first `apply` was killed before it could delete the draft.
    """
    if is_left_behind:
        (cluster / "next.toml").write_bytes((cluster / "cluster.toml").read_bytes())
    old, new = (read_cluster_file(cluster / x).configuration.nodes[1] for x in ("cluster-epoch-1.toml", "cluster.toml"))
    in_the_way = iter([True] * 5)

    def report(node: NodeInfo) -> NodeReport:
        if node.index == 1 and next(in_the_way, False):
            return NodeReport(node, None, "an impostor", other=old.key)
        return NodeReport(node, {"epoch": 2})

    answers(report)
    old_one = f"n1 (key {old.key.hex()[:16]}, at {old.address})"
    for waits in (True, False):
        code, output = run("admin", "apply", "--cluster", cluster)
        assert code == exit_codes.EXIT_OK, output
        assert f"n1 (key {new.key.hex()[:16]}, at {new.address}) joined" in output
        assert f"{old_one} left: it may be stopped now" in output
        assert (f"{old_one}, which left, still runs at its address. Stop that one" in output) is waits
        assert "impostor" not in output
        assert not (cluster / "next.toml").exists()


def test_apply_fails_without_a_draft_or_a_change_to_continue(cluster: Path) -> None:
    """`apply` fails if there is no draft and nothing to continue. A wrong file name must not look like success."""
    code, output = run("admin", "apply", cluster / "nxet.toml", "--cluster", cluster)
    assert code == exit_codes.EXIT_MISUSE, output
    assert "nxet.toml: there is no such draft" in " ".join(output.split())
    (cluster / "cluster-epoch-1.toml").rename(cluster / "cluster.toml")
    code, output = run("admin", "apply", "--cluster", cluster)
    assert code == exit_codes.EXIT_MISUSE, output
    assert "there is no draft; quorumcache admin --help" in " ".join(output.split())


def test_no_node_moves_to_another_address_while_another_is_down(
    cluster: Path, answers: Callable[[Callable[[NodeInfo], NodeReport]], None]
) -> None:
    assert run("admin", "set-node", "n2", "--address", "127.0.0.1:9", "--cluster", cluster)[0] == exit_codes.EXIT_OK
    answers(lambda node: NodeReport(node, {"epoch": 2} if node.index else None))
    code, output = run("admin", "apply", "--cluster", cluster)
    assert code == exit_codes.EXIT_UNAVAILABLE
    assert "n0, n2 would be unreachable at the same time" in output


def test_with_f_0_the_draft_and_apply_say_that_moved_keys_are_lost(
    tmp_path: Path, answers: Callable[[Callable[[NodeInfo], NodeReport]], None]
) -> None:
    place = tmp_path / "c"
    at = ("--cluster", place)
    assert run("init", place, "--f", "0", "--nodes", "1")[0] == exit_codes.EXIT_OK
    new = (SigningKey.generate().public.hex(), "--address", "127.0.0.1:7412")
    draft = " ".join(run("admin", "replace-node", "n0", *new, *at)[1].split())
    assert "that move will be lost" in draft
    assert "quorumcache backup" in draft
    assert "change one node at a time" not in draft
    assert run("admin", "sign", *at, "--key", place / "keys" / "admin.key", "--yes")[0] == exit_codes.EXIT_OK
    (place / "cluster.toml").rename(place / "cluster-epoch-1.toml")
    (place / "next.toml").rename(place / "cluster.toml")
    answers(lambda node: NodeReport(node, {"epoch": 2}))
    code, output = run("admin", "apply", *at)
    assert code == exit_codes.EXIT_OK
    assert "shards are lost" in output
    assert "has all entries" not in output
