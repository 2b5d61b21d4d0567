"""A connection to a Redis server or a gateway. It sends pipelines, and repeats them after temporary errors."""

import asyncio
import contextlib
import os
import ssl
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final, Self, cast

import hiredis

from quorumcache.errors import Misuse, PermissionDenied, QuorumCacheError
from quorumcache.ops.transfer.address import Address

type Command = tuple[str | int | bytes, ...]
#: Returns the bytes of a command. The stub of hiredis allows only one word.
packed: Final = cast("Callable[[Command], bytes]", hiredis.pack_command)

#: How long a server may stay silent, or answer with temporary errors.
SILENCE_S_MAX: Final = 60.0
#: The limit for the replies of one round trip.
ASKED_BYTES_MAX: Final = 4 << 20
#: Without INFO, keys are looked for in so many databases.
_PROBED_DATABASES: Final = 1024
_DIAL_S_MAX: Final = 10.0
_REPEAT_PAUSE_S: Final = 0.5
_KEYS_PER_SCAN: Final = 1000
_TEMPORARY: Final = ("UNAVAILABLE", "OUTCOMEUNKNOWN", "LOADING", "BUSY ", "TRYAGAIN", "MASTERDOWN", "CLUSTERDOWN")


class ServerRefusal(Exception):
    """An error that a server sent as its reply."""


class Disturbed(QuorumCacheError):
    """An error that may pass. Commands that were sent may have taken effect."""


class Untrusted(Misuse):
    """The check of a server's certificate has failed."""


class Server(contextlib.AbstractContextManager["Server"]):
    """One connection, for one task at a time. Messages call the server `name`."""

    def __init__(self, address: Address, name: str) -> None:
        self.address = address
        self.name = name
        #: The server's INFO when it was opened.
        self.facts: dict[str, str] = {}
        self.has_field_expiry = False
        #: Whether the user may send INFO, which counts as dangerous.
        self.has_info = True
        #: The goal for the replies of one round trip, and the memory that is left before the server evicts keys.
        self.asked_bytes = ASKED_BYTES_MAX
        self.room_bytes: int | None = None
        #: How often the socket was opened. WATCH holds only as long as this stays the same.
        self.connection_count = 0
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._parser = hiredis.Reader()
        self._database = 0
        self._ahead_ms = 0.0

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_open(self) -> bool:
        return self._streams is not None and not self._streams[1].is_closing()

    @property
    def parts(self) -> list[Server]:
        """The servers that have the keys."""
        return [self]

    @property
    def is_gateway(self) -> bool:
        return "quorumcache_version" in self.facts

    @property
    def now_ms(self) -> int:
        """The server's time, or up to one round trip more."""
        return int(time.time() * 1000 + self._ahead_ms) + 1

    async def open(self) -> Self:
        """Connect, and learn the server's clock and abilities."""
        await self.connect()
        self.facts = await self.info()
        offsets = []
        for _ in range(3):
            sent_ms = time.time() * 1000
            seconds, microseconds = await self.one(0, "TIME")
            offsets.append(int(seconds) * 1000 + int(microseconds) / 1000 - sent_ms)
        self._ahead_ms = min(offsets)
        (reply,) = await self.ask(0, [("HPEXPIRETIME", "quorumcache:import:probe", "FIELDS", 1, "probe")])
        self.has_field_expiry = not is_unknown(reply)
        return self

    async def connect(self) -> None:
        """Open the socket and log in. Raises Disturbed, or Misuse if another attempt cannot help."""
        address = self.address
        try:
            async with asyncio.timeout(_DIAL_S_MAX):
                if address.port is None:
                    self._streams = await asyncio.open_unix_connection(address.host)
                else:
                    self._streams = await asyncio.open_connection(
                        address.host, address.port, ssl=address.tls, server_hostname=address.tls_name
                    )
        except ssl.SSLCertVerificationError as problem:
            raise Untrusted(
                f"the certificate of {self.name} is not trusted: {problem.verify_message}. "
                "Use the host's name from the certificate, and name its authority with --tls-ca"
            ) from None
        except (OSError, UnicodeError) as problem:
            raise Disturbed(f"cannot connect to {self.name}: {_reason_of(problem)}") from None
        self._parser, self._database = hiredis.Reader(replyError=ServerRefusal), 0
        self.connection_count += 1
        login = ("AUTH", address.user or b"default", address.password)
        # NO-TOUCH keeps the order in which the server evicts keys. Servers that refuse it work too.
        first, _ = await self._exchange(
            [login if address.user or address.password else ("PING",), ("CLIENT", "NO-TOUCH", "ON")]
        )
        if isinstance(first, ServerRefusal) and not str(first).startswith(_TEMPORARY):
            self.close()
            raise Misuse(
                f"{self.name} refuses the login: {str(first)[:200]}\n"
                "Give the password with --password-file, and a user as in redis://USER@HOST"
            )
        if address.is_cluster_replica and isinstance(
            reply := (await self._exchange([("READONLY",)]))[0], ServerRefusal
        ):
            self.close()
            raise Misuse(f"the replica {self.name} refuses READONLY: {reply}. Allow that command, or name a primary")
        if self.facts and not self.is_gateway and (self.has_info or self.connection_count > 1):
            (text,) = await self._exchange([("INFO", "server")])
            if not self.has_info:
                self.close()
                raise QuorumCacheError(f"the connection to {self.name} broke, and only INFO could rule out a restart")
            if isinstance(text, ServerRefusal) or facts_in(text).get("run_id") != self.facts.get("run_id"):
                self.close()
                raise QuorumCacheError(f"{self.name} has restarted, or another server has taken its place")

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None

    async def ask(self, database: int, commands: Sequence[Command]) -> list[Any]:
        """Return the replies to commands that are safe to repeat. A reply may be a ServerRefusal."""
        retry_budget = RetryBudget()
        while True:
            try:
                return await self.ask_once(database, commands)
            except Disturbed as error:
                await retry_budget.wait(error)

    async def ask_once(self, database: int, commands: Sequence[Command]) -> list[Any]:
        """Do the same as `ask`, but raise Disturbed instead of repeating the commands."""
        if not commands:
            return []
        if self._streams is None:
            await self.connect()
        if database != self._database:
            (reply,) = await self._exchange([("SELECT", database)])
            if isinstance(reply, ServerRefusal):
                self._check(reply)
                raise Misuse(f"{self.name} has no database {database}: {reply}")
            self._database = database
        replies = await self._exchange(commands)
        for command, reply in zip(commands, replies, strict=True):
            for each in reply if command[0] == "EXEC" and type(reply) is list else (reply,):
                if type(each) is ServerRefusal:
                    self._check(each)
        return replies

    async def one(self, database: int, *words: str | int | bytes) -> Any:
        """Return the reply to one command that is safe to repeat, and has to succeed."""
        (reply,) = await self.ask(database, [words])
        if isinstance(reply, ServerRefusal):
            raise QuorumCacheError(f"{self.name} refuses {words[0]!s}: {reply}")
        return reply

    async def info(self, *sections: str) -> dict[str, str]:
        """Return the lines of INFO by their names. If the server refuses INFO, return the few that HELLO has."""
        if self.has_info:
            (text,) = await self.ask(0, [("INFO", *sections)])
            if not isinstance(text, ServerRefusal):
                return facts_in(text)
            self.has_info = False
        hello = dict(pairs_in(await self.one(0, "HELLO", 2)))
        return {"redis_version": hello[b"version"].decode(), "cluster_enabled": str(int(hello[b"mode"] == b"cluster"))}

    async def key_counts(self) -> dict[int, int]:
        """Return the number of keys in each database that has any."""
        if not self.has_info:
            return await self._probed_key_counts()
        lines = (await self.info("keyspace")).items()
        return {
            int(name[2:]): int(text.split(",")[0].removeprefix("keys=")) for name, text in lines if name[:2] == "db"
        }

    async def _probed_key_counts(self) -> dict[int, int]:
        counts = {0: await self.one(0, "DBSIZE")}
        for database in range(1, _PROBED_DATABASES):
            selected, count, _ = await self.ask(0, [("SELECT", database), ("DBSIZE",), ("SELECT", 0)])
            if isinstance(selected, ServerRefusal):
                break
            counts[database] = count
        return {database: count for database, count in counts.items() if count}

    async def has_database(self, database: int) -> bool:
        reply, _ = await self.ask(0, [("SELECT", database), ("SELECT", 0)])
        return "out of range" not in str(reply) and "in cluster mode" not in str(reply)

    async def scan(self, database: int) -> AsyncIterator[list[bytes]]:
        """Yield the keys of a database in batches. A key may come twice if the database changes."""
        cursor = b""
        batch = dict[bytes, None]()
        while cursor != b"0":
            count = min(_KEYS_PER_SCAN, self.asked_bytes >> 8)
            cursor, keys = await self.one(database, "SCAN", cursor or b"0", "COUNT", count)
            for key in keys:
                batch[key] = None
                if len(batch) == _KEYS_PER_SCAN:
                    yield list(batch)
                    batch.clear()
        if batch:
            yield list(batch)

    def send(self, commands: Sequence[Command]) -> None:
        """Send commands without waiting. The connection must be open."""
        assert self._streams is not None
        self._streams[1].write(b"".join(map(packed, commands)))

    async def receive(self, timeout_s: float | None = SILENCE_S_MAX) -> Any:
        """Return the next reply. Raises Disturbed."""
        assert self._streams is not None
        try:
            while (reply := self._parser.gets()) is False:
                async with asyncio.timeout(timeout_s):
                    data = await self._streams[0].read(1 << 18)
                if not data:
                    raise ConnectionError("it has closed the connection")
                self._parser.feed(data)
        except BaseException as problem:
            self.close()  # Later replies would be taken for those of other commands.
            if not isinstance(problem, OSError | hiredis.ProtocolError):
                raise
            hint = "" if self.facts else ". Is this a Redis server? If it uses TLS, write rediss://"
            raise Disturbed(f"no reply from {self.name}: {_reason_of(problem)}{hint}") from None
        return reply

    async def _exchange(self, commands: Sequence[Command]) -> list[Any]:
        if not self.is_open:
            self.close()
            raise Disturbed(f"{self.name} has closed the connection")
        self.send(commands)
        return [await self.receive() for _ in commands]

    def _check(self, refusal: ServerRefusal) -> None:
        """Raise an error if the refusal concerns the server, and not only one key."""
        text = str(refusal)
        if text.startswith(_TEMPORARY):
            raise Disturbed(f"{self.name} answers: {text}")
        if text.startswith("NOPERM") and self.is_gateway:
            raise PermissionDenied(f"{self.name} answers: {text}")
        if text.startswith("OOM"):
            raise QuorumCacheError(f"{self.name} is full, and import evicts nothing. Give the nodes more --memory-mib")


class RetryBudget:
    """Limits the repetitions of one step."""

    def __init__(self) -> None:
        self._end_s: float | None = None

    async def wait(self, error: Disturbed) -> None:
        """Pause before the next attempt, or raise `error` if the first error is `SILENCE_S_MAX` old."""
        self._end_s = self._end_s or time.monotonic() + SILENCE_S_MAX
        if time.monotonic() > self._end_s:
            raise QuorumCacheError(str(error))
        await asyncio.sleep(_REPEAT_PAUSE_S)


def is_unknown(reply: object) -> bool:
    """Return whether a reply says that the server lacks the command."""
    return isinstance(reply, ServerRefusal) and str(reply).startswith("ERR unknown")


def checked(replies: list[Any]) -> list[Any]:
    """Return `replies`, or raise the first Refusal among them."""
    for reply in replies:
        if isinstance(reply, ServerRefusal):
            raise reply
    return replies


def pairs_in(words: list[Any]) -> list[tuple[Any, Any]]:
    """Return the pairs of a flat list."""
    return list(zip(words[::2], words[1::2], strict=True))


def facts_in(text: bytes) -> dict[str, str]:
    """Return the lines of a reply to INFO by their names."""
    lines = (line.partition(":") for line in text.decode(errors="replace").splitlines())
    return {name: value for name, colon, value in lines if colon}


def _reason_of(problem: BaseException) -> str:
    if isinstance(problem, TimeoutError):
        return "it does not answer in time"
    number = getattr(problem, "errno", None)
    return os.strerror(number) if number and number > 0 and not isinstance(problem, ssl.SSLError) else str(problem)
