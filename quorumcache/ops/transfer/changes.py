"""Learns from the source which keys change, without changing the source's configuration.

CLIENT TRACKING with BCAST names each changed key, but not its database. It lasts as long as the connection. The
connection is a subscriber, so the source closes it if it does not read, instead of filling its own memory.
"""

import asyncio
from typing import Final

from quorumcache.errors import Misuse
from quorumcache.ops.transfer.server import SILENCE_S_MAX, Disturbed, RetryBudget, Server, ServerRefusal, checked

#: The memory of the keys that wait. Beyond it, they are forgotten, and all keys have to be checked.
CHANGED_BYTES_MAX = 64 << 20
_WAITING_KEY_BYTES: Final = 100


class ChangeCollector:
    """Collects changed keys in the background, over a connection of its own to `source`."""

    def __init__(self, source: Server) -> None:
        self._link = Server(source.address, source.name)
        self._link.facts = source.facts
        self._link.has_info = source.has_info
        self._reader: asyncio.Task[None] | None = None
        self._pong = asyncio.Event()
        self._keys: set[bytes] = set()
        self._keys_bytes = 0
        self._is_complete = True

    def __len__(self) -> int:
        return len(self._keys)

    async def start(self) -> None:
        """Subscribe. Each later change will be noticed."""
        link = self._link
        link.close()
        try:
            (own_id,) = checked(await link.ask_once(0, [("CLIENT", "ID")]))
            tracking = ("CLIENT", "TRACKING", "ON", "REDIRECT", own_id, "BCAST")
            checked(await link.ask_once(0, [tracking, ("SUBSCRIBE", "__redis__:invalidate")]))
        except ServerRefusal as refusal:
            raise Misuse(f"--follow needs CLIENT TRACKING, and {link.name} answers: {refusal}") from None
        self._reader = asyncio.create_task(self._read())

    async def stop(self) -> None:
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.wait([self._reader])
        self._link.close()

    async def take(self) -> set[bytes] | None:
        """Return the keys that have changed since the last call, or None if any key may have."""
        retry_budget = RetryBudget()
        while not await self._has_heard_all():
            self._is_complete = False
            await self.stop()
            try:
                await self.start()
            except Disturbed as error:
                await retry_budget.wait(error)
        keys = self._keys
        is_complete = self._is_complete
        self._keys, self._keys_bytes, self._is_complete = set(), 0, True
        return keys if is_complete else None

    async def _has_heard_all(self) -> bool:
        """Wait for the messages about all earlier changes. Return False if the connection is lost."""
        for _ in range(2):  # Redis sends such messages at the end of a turn, which may be after the first reply.
            if self._reader is None or self._reader.done() or not self._link.is_open:
                return False
            self._pong.clear()
            self._link.send([("PING",)])
            try:
                await asyncio.wait_for(self._pong.wait(), SILENCE_S_MAX)
            except TimeoutError:
                return False
        return self._link.is_open

    async def _read(self) -> None:
        try:
            while True:
                match await self._link.receive(timeout_s=None):
                    case [b"message", _, list(keys)]:
                        self._add(keys)
                    case [b"message", _, None]:  # FLUSHDB, FLUSHALL, or a replica that loads all keys again.
                        self._is_complete = False
                    case _:
                        self._pong.set()
        except Disturbed:
            self._pong.set()  # `take` finds the connection closed.

    def _add(self, keys: list[bytes]) -> None:
        new = set(keys) - self._keys
        self._keys |= new
        self._keys_bytes += sum(map(len, new)) + _WAITING_KEY_BYTES * len(new)
        if self._keys_bytes > CHANGED_BYTES_MAX:
            self._keys, self._keys_bytes, self._is_complete = set(), 0, False
