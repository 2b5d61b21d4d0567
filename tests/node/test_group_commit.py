"""Sessions that queue share a transaction, and no reply leaves before the changes that it shows are stored.

The simulators' disks refuse no group, so the mutants of that rule are here.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import WSMsgType

from quorumcache.core import messages as m
from quorumcache.core.node.split_requests import PIECE_COUNT
from quorumcache.net.serving import answers, group_commit
from quorumcache.net.serving.fair_scheduler import FairScheduler
from quorumcache.net.serving.group_commit import GroupCommit
from quorumcache.node import RunningNode
from quorumcache.storage import NotStored, SqliteStorage
from quorumcache.wire import codec
from tests.support.batches import Draft
from tests.support.cluster import configuration_of, key_of, slot

CONFIGURATION = configuration_of()
WRITER = key_of("w1").public
VALUE = b"the new value"


class Site:
    """A real node with SQLite, and without background work. Each session has to queue for a time slice."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.patch = monkeypatch.setattr
        self.storage = SqliteStorage(path, durability="process")
        self.node = RunningNode(CONFIGURATION, key_of("node 0"), storage=self.storage, is_unused=True)
        self.node.server.scheduler = FairScheduler(0, is_exempt=lambda _: True)
        self.patch(self.node, "_run", AsyncMock())
        self.patch(self.node.server, "start", AsyncMock())
        self.patch(group_commit, "GROUP_S_MAX", 3600)

    def ask(self, request: m.Request, client: bytes = WRITER) -> asyncio.Task[bytes]:
        """Send `request` in a new session. The task returns the frame of the reply, or no bytes."""
        frame = SimpleNamespace(type=WSMsgType.BINARY, data=codec.join([codec.encode(request)]))
        receive, sent = AsyncMock(side_effect=[frame, SimpleNamespace(type=WSMsgType.CLOSE)]), list[bytes]()
        websocket = Mock([], receive=receive, send_bytes=AsyncMock(side_effect=sent.append))
        channel = Mock(opener=Mock(open=bytes), sealer=Mock(seal=bytes), client=client)

        async def serve() -> bytes:
            async with asyncio.timeout(60):
                await self.node.server._serve(websocket, channel, Mock(received_bytes=0))
            return b"".join(sent)

        return asyncio.create_task(serve())

    async def open_group(self) -> list[asyncio.Task[bytes]]:
        """Return the sessions of a commit, a read of its key, and a prepare. The writer's queue never ends."""
        self.patch(self.node.server.scheduler, "has_waiting", lambda client: client == WRITER)
        sessions = [self.ask(each) for each in (draft("k").commit(), read("k"), draft("other").prepare())]
        await _idle()
        assert slot("k") in self.node.node.slots.current
        return sessions

    def refuse_writes(self) -> None:
        self.patch(self.storage, "write", Mock(side_effect=NotStored("the disk is full")))


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    site = Site(tmp_path, monkeypatch)
    await site.node.start()
    site.storage.transactions_count = 0
    yield site
    await site.node.stop()


async def _idle() -> None:
    for _ in range(30):
        await asyncio.sleep(0)


def draft(key: str, value: bytes = VALUE) -> Draft:
    return Draft(CONFIGURATION).put(key, value, at_us=time.time_ns() // 1000)


def read(key: str) -> m.Read:
    return m.Read(1, CONFIGURATION.digest, [slot(key)], 0, 1)


def confirms(frame: bytes) -> bool:
    """Return whether the reply confirms a commit, grants a header, or shows the value."""
    (reply,) = codec.decode_replies(frame)
    if isinstance(reply, m.CommitReply):
        return 0 in reply.codes
    return any(reply.bitmap) if isinstance(reply, m.PrepareReply) else VALUE in frame


@pytest.mark.parametrize("count", [1, 16])
async def test_the_last_session_of_a_queue_writes_for_all(site: Site, count: int) -> None:
    frames = await asyncio.gather(*(site.ask(draft(f"k{number}").commit()) for number in range(count)))
    assert all(map(confirms, frames))
    assert site.storage.transactions_count == 1
    stored = site.storage.fetch(list(site.node.node.slots.current.values()))
    assert [salted.endswith(VALUE) for salted in stored] == [True] * count


async def test_no_reply_leaves_before_the_group_is_written_and_synced(site: Site) -> None:
    sessions, synced = await site.open_group(), asyncio.get_running_loop().create_future()
    site.patch(site.storage, "synced", lambda *_: synced)
    site.node.stored()
    await _idle()
    early = [each for each in sessions if each.done()]
    synced.set_result(None)
    assert all(map(confirms, await asyncio.gather(*sessions)))
    assert not early, "a reply shows a change that is not stored"


async def test_no_reply_shows_a_change_of_a_refused_group(site: Site) -> None:
    sessions = await site.open_group()
    site.refuse_writes()
    sessions.append(site.ask(read("k"), client=b""))
    assert not any(map(confirms, await asyncio.gather(*sessions))), "a reply shows a change that is not stored"
    assert not site.node.node.slots.current
    assert not site.node.node.slots.promises


async def test_no_reply_leaves_if_storage_refuses_the_repeated_request_too(site: Site) -> None:
    sessions = await site.open_group()
    site.refuse_writes()
    site.node.stored()
    site.node.node.slots.frozen = False
    commit, *others = await asyncio.gather(*sessions)
    assert not commit
    assert not any(map(confirms, others))


async def test_a_request_in_pieces_confirms_no_piece_of_a_refused_group(site: Site) -> None:
    sessions, large = await site.open_group(), draft("first")
    for number in range(2 * PIECE_COUNT):
        large.put(f"k{number}", at_us=site.node.clock_us())
    site.patch(answers, "SLICE_NS", -1)
    site.refuse_writes()
    assert not any(map(confirms, await asyncio.gather(*sessions, site.ask(large.commit()))))


async def test_a_read_of_another_key_does_not_wait_for_the_groups_sync(site: Site) -> None:
    sessions, synced = await site.open_group(), asyncio.get_running_loop().create_future()
    site.patch(site.storage, "synced", lambda slots=None: None if slots == [slot("far")] else synced)
    assert all(await asyncio.gather(site.ask(read("far")), site.ask(read("far"), client=b"")))
    synced.set_exception(OSError("the disk has lost data"))
    assert [type(each) for each in await asyncio.gather(*sessions, return_exceptions=True)] == [OSError] * 3


async def test_a_group_is_written_when_its_time_is_up(site: Site) -> None:
    site.patch(group_commit, "GROUP_S_MAX", 0)
    assert all(map(confirms, await asyncio.gather(*await site.open_group())))


async def test_a_full_group_is_written_although_one_of_its_sessions_has_ended(site: Site) -> None:
    ended, *sessions = await site.open_group()
    ended.cancel()
    sessions.append(site.ask(draft("large", bytes(group_commit.GROUP_BYTES_MAX)).commit()))
    assert all(map(confirms, await asyncio.gather(*sessions)))


async def test_a_tick_sees_no_change_that_may_be_undone(site: Site) -> None:
    sessions, seen = await site.open_group(), asyncio.Queue[int]()
    site.refuse_writes()
    site.patch(site.node.lifecycle, "tick", lambda _: seen.put_nowait(len(site.node.node.slots.current)))
    site.patch(site.node._peer_watch, "run", AsyncMock())
    site.patch(site.node._tasks, "update", Mock())
    site.node._background = asyncio.create_task(RunningNode._run(site.node))
    assert await seen.get() == 0
    assert not any(map(confirms, await asyncio.gather(*sessions)))


@pytest.mark.parametrize(
    ("mutate", "check"),
    [
        (lambda stored: stored or True, test_no_reply_shows_a_change_of_a_refused_group),
        (bool, test_no_reply_leaves_before_the_group_is_written_and_synced),
    ],
    ids=["ignores a refusal", "skips the sync"],
)
async def test_a_mutant_of_the_group_is_caught(
    site: Site, mutate: Callable[[Any], Any], check: Callable[[Site], Awaitable[None]]
) -> None:
    end = GroupCommit.end
    site.patch(GroupCommit, "end", lambda group, result_for: end(group, lambda answered: mutate(result_for(answered))))
    with pytest.raises(AssertionError, match="not stored"):
        await check(site)
