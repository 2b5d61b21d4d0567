"""Random and altered frames at a running node: each gets an error as its answer, or ends its own session.

Meanwhile the node serves other clients, does not grow, and loses nothing.
"""

import asyncio
import random
import re
import sys
from pathlib import Path

import aiohttp
import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from quorumcache.wire.codec import Unreadable
from quorumcache.wire.handshake import Channel
from tests.support.raw_session import opening_for, websocket_to

KEYS = [f"k{i}" for i in range(50)]
#: The junk frames before memory is first measured.
WARM = 1000


def _peak_bytes(process: int) -> int:
    """Return the most memory that a process has had. Only Linux tells that, so other systems get 0."""
    if sys.platform != "linux":
        return 0
    return int(re.findall(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{process}/status").read_text())[0]) << 10


class _Attacker:
    """The sessions of one attacker with node 0."""

    def __init__(self, configuration: Configuration, http: aiohttp.ClientSession, seed: int) -> None:
        self.sent = self.answered = self.ended = 0
        self._configuration = configuration
        self._http = http
        self._random = random.Random(seed)
        self._websocket: aiohttp.ClientWebSocketResponse | None = None
        self._channel: Channel | None = None
        digest = configuration.digest
        group = next(iter(configuration.groups))
        slot = b"\x07default\x00\x02k1\x00\x00"
        self._requests: list[m.Request] = [
            m.Ping(1, digest),
            m.Read(2, digest, [slot], 0, 1),
            m.ReadFull(3, digest, [slot, slot]),
            m.Report(4, digest, 3, b""),
            m.Prepare(5, digest, group, bytes(32), bytes(64), [bytes(120), bytes(99) + slot]),
        ]

    async def attack(self, count: int) -> None:
        """Send so many broken messages: random bytes, and altered frames, payloads and handshakes."""
        for _ in range(count):
            if self._websocket is None or self._channel is None:
                await self._open()
                continue
            payload = self._payload()
            kind = self._random.randrange(100)
            survives = kind >= 2
            if kind == 0 or (kind == 1 and self._configuration.tls):
                # Over TLS, frames have no tag that would reveal an alteration, so send random bytes instead.
                frame = self._random.randbytes(self._random.randrange(0, 2000))
            elif kind == 1:
                frame = self._mutated(self._channel.sealer.seal(payload))
            else:
                frame = self._channel.sealer.seal(payload)
                try:
                    codec.decode_requests(payload)
                except Unreadable:
                    survives = False
            self.sent += 1
            await self._websocket.send_bytes(frame)
            if survives:
                answer = await self._websocket.receive()
                assert answer.type is aiohttp.WSMsgType.BINARY, (
                    "a session ended although the node must answer such a request"
                )
                codec.decode_replies(self._channel.opener.open(answer.data))
                self.answered += 1
            else:
                assert (await self._websocket.receive()).type is aiohttp.WSMsgType.CLOSE
                self.ended += 1
                await self.close()

    async def close(self) -> None:
        """End the session."""
        if self._websocket is not None:
            await self._websocket.close()
        self._websocket = self._channel = None

    async def _open(self) -> None:
        configuration = self._configuration
        websocket, binding = await websocket_to(self._http, configuration)
        self.sent += 1
        opening = opening_for(configuration, binding)
        hello = opening.hello
        spoilt = self._random.randrange(4) == 0
        await websocket.send_bytes(self._mutated(hello) if spoilt else hello)
        answer = await websocket.receive()
        if spoilt:
            # If only the Hello's one-time key was altered, the node opens a session that the attacker cannot use.
            await websocket.close()
            self.ended += 1
            return
        opened = opening.finish(answer.data)
        assert isinstance(opened, tuple)
        self._websocket, self._channel = websocket, opened[0]

    def _payload(self) -> bytes:
        """Return a request with a few altered bytes that usually still decodes, or sometimes random bytes."""
        encoded = codec.join([codec.encode(self._random.choice(self._requests))])
        if self._random.randrange(50) == 0:
            return self._random.randbytes(self._random.randrange(1, 500))
        for _ in range(50):
            mutated = self._mutated(encoded)
            try:
                codec.decode_requests(mutated)
            except Unreadable:
                continue
            return mutated
        return encoded

    def _mutated(self, data: bytes) -> bytes:
        changed = bytearray(data)
        while changed == data:
            for _ in range(self._random.randrange(1, 4)):
                changed[self._random.randrange(len(changed))] = self._random.randrange(256)
        return bytes(changed)


@pytest.mark.thorough
@pytest.mark.attack
@pytest.mark.parametrize(
    ("writes", "count", "encrypted"),
    [
        (0, 2500, True),
        (0, 1000, False),
        pytest.param(3000, 100_000, True, marks=[pytest.mark.slow, pytest.mark.timeout(1200)]),
    ],
)
async def test_junk_at_a_live_node_harms_nobody_else(writes: int, count: int, encrypted: bool) -> None:
    async with (
        LocalCluster(processes=True, tls=encrypted) as cluster,
        await cluster.client() as client,
        aiohttp.ClientSession() as http,
    ):
        await client.set_many({key: key.encode() for key in KEYS})
        # Another node is down, so each quorum needs the answers of this node.
        await cluster.kill(3)
        for _ in range(writes):  # In a long attack, honest writes would fill the node's 4 MiB of checked signatures.
            await client.set("live0", b"")
        attackers = [_Attacker(cluster.configuration, http, seed) for seed in range(4)]
        served = 0
        attacking = True

        async def serve() -> None:
            nonlocal served
            while attacking:
                key = f"live{served % 10}"
                await client.set(key, b"%d" % served)
                assert await client.get(key) == b"%d" % served
                served += 1
                await asyncio.sleep(0.01)

        serving = asyncio.create_task(serve())
        await asyncio.gather(*(attacker.attack(WARM // 4) for attacker in attackers))
        before = _peak_bytes(cluster.pid(0))
        await asyncio.gather(*(attacker.attack(count // 4) for attacker in attackers))
        attacking = False
        await serving
        for attacker in attackers:
            await attacker.close()
        after = _peak_bytes(cluster.pid(0))
        sent, answered = sum(a.sent for a in attackers), sum(a.answered for a in attackers)
        print(
            f"{sent} junk frames: {answered} answered, {sum(a.ended for a in attackers)} ended their session; ", end=""
        )
        print(f"served {served} pairs meanwhile; resident {before >> 10} -> {after >> 10} KiB")
        assert sent >= WARM + count
        # The number of operations that end during the attack depends on the machine.
        assert served, "nobody was served while the junk came"
        assert after < before + (8 << 20)
        for _ in range(400):  # Closed sessions may not have ended at the node yet.
            if (status := await cluster.status(0))["sessions"]["open"] <= 5:
                break
            await asyncio.sleep(0.05)
        assert status["sessions"]["open"] <= 5  # The client has one session, and each of two peers has two.
        assert await client.get_many(KEYS) == {key: key.encode() for key in KEYS}
