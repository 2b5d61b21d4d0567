"""`admin apply` tells the truth if the answers of nodes are late or lost."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from quorumcache.cli.exit_codes import EXIT_UNAVAILABLE
from quorumcache.files.founding import found_cluster
from quorumcache.files.sealrecord import SealRecord
from quorumcache.files.signing import read_draft
from quorumcache.net.dialing.peers import Peers
from quorumcache.net.epoch_change import move
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from tests.support.command_line import run


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[RunningNode]:
    founded = found_cluster(f=0, shards=4, addresses=[f"127.0.0.1:{free_ports(1)[0]}"], tls=False)
    founded.write(tmp_path)
    assert run("admin", "add-namespace", "more", "-c", tmp_path)[0] == 0
    assert run("admin", "sign", "--yes", "-k", tmp_path / "keys/admin.key", "-c", tmp_path)[0] == 0
    record = SealRecord(tmp_path / "keys/node-n0.seals", founded.nodes[0].public)
    await (node := RunningNode(founded.configuration, founded.nodes[0], record=record)).start()
    yield node
    await node.stop()


async def test_an_answer_counts_after_its_request_was_repeated(
    node: RunningNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, loop = Peers.send, asyncio.get_running_loop()
    monkeypatch.setattr(Peers, "send", lambda peers, outbox: loop.call_later(0.2, send, peers, list(outbox)))
    progress = await move(node.configuration, read_draft(tmp_path / "next.toml"), timeout_s=5, on_progress=id)
    assert progress.begun == {0}


@pytest.mark.real_time
async def test_apply_does_not_deny_a_change_whose_answer_is_lost(
    node: RunningNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without_answer(*request: object) -> object:
        reply = handle(*request)
        return reply if node.membership.configuration.epoch == 1 else None

    handle = node.lifecycle.handle
    monkeypatch.setattr(node.lifecycle, "handle", without_answer)
    while node.configuration.epoch == 1:  # On a busy machine, one second may not be enough to connect.
        code, output = await asyncio.to_thread(run, "admin", "apply", "--timeout", 1, "-c", tmp_path)
        assert code == EXIT_UNAVAILABLE
    assert "may have ended epoch 1" in output
    assert "Nothing happened" not in output
