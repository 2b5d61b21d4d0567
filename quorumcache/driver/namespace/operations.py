"""The operations on one namespace. `Client`, handles, locks, watches and near caches each hold an `Operations`.

It turns keys into slots, values into stored bytes and times to live into cluster time. It returns outcomes, and its
callers raise the errors.
"""

from __future__ import annotations

import copy
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cache, partial
from typing import Any, Final, NamedTuple, TypeVar

from quorumcache.core.client.exact.combined import Joining
from quorumcache.core.client.exact.draft import Change, Changer, Creating, Swap
from quorumcache.core.client.expiry import Expiry, Lifetime, expiry_at
from quorumcache.core.client.failures import CLOSED
from quorumcache.core.client.outcome import Decided, Found, Missed, Outcome, Written
from quorumcache.core.client.pending_write import StampRange
from quorumcache.core.config import Configuration, NamespaceInfo
from quorumcache.core.config.model import EXACT
from quorumcache.core.model import DELETE, KEY_BYTES_MAX, PUT, SALT_BYTES, TIME_US_MAX, VALUE_BYTES_MAX, header_stamp
from quorumcache.core.types import FIELD_TYPES
from quorumcache.driver.namespace.paging import Joined, LeaseCheck, Paging, is_root
from quorumcache.driver.namespace.runners import CALL_ATTEMPTS_MAX, DirectRunner, RetryingRunner, Runner, TracingRunner
from quorumcache.driver.namespace.tracing import Trace
from quorumcache.driver.runtime.bulk import Begin
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.runtime.engine import Engine, Token, note_queued, now_us
from quorumcache.driver.runtime.line import deleting, unrefused
from quorumcache.driver.runtime.outcomes import error_of, failure_of
from quorumcache.driver.runtime.window import EXACT_BYTES
from quorumcache.driver.values import envelope
from quorumcache.driver.values.arguments import Duration, Key, integer_of, key_bytes, seconds_of
from quorumcache.driver.values.encryption import Encryption, encryption_for
from quorumcache.driver.values.envelope import STALE_VALUE, Stale
from quorumcache.driver.values.keyring import Keyring
from quorumcache.driver.values.serializers import Serializer, serializer_of
from quorumcache.errors import DeadlineExceeded, InvalidKey, InvalidValue, Misuse, QuorumCacheError, Unavailable

T = TypeVar("T")

#: The limit of keys in one call.
MANY_MAX: Final = 100_000
#: The longest time to live whose end fits into a header, for any write before the year 10,000.
_LIFETIME_US_MAX: Final = TIME_US_MAX - 253_402_300_800_000_000


class Settings(NamedTuple):
    """The settings in which clients over one connection can differ. `Client.namespace` explains them."""

    name: str | None
    serializer: str | Serializer
    strict: bool
    ttl: Duration | None = None
    timeout: Duration | None = None
    attempts: int = 1
    trace: Trace | None = None


class Fill(NamedTuple):
    """A value that may replace only the entry with `header`, which is empty for an absent slot. See lease.py."""

    slot: bytes
    value: bytes
    expires_at_us: int
    header: bytes
    stamp_range: StampRange


class Operations:
    """Reads and writes the slots of one namespace, with one set of settings."""

    def __init__(
        self, connection: Connection, keyring: Keyring | None, settings: Settings, paging: Paging[Operations]
    ) -> None:
        """Raises Misuse for an invalid setting."""
        # Set this first: pickling a client then fails on the connection, whose error explains why.
        self.connection = connection
        self.settings = settings
        self.paging = paging
        #: For the operations of a blocking driver: those of the event loop.
        self._main: Operations | None = None
        self._keyring = keyring
        info = _namespace_in(self.configuration, settings.name)
        self.namespace = info.name
        self.type = info.type
        self.is_exact = info.type == EXACT
        self.is_primary = info.mode == "primary"
        self._prefix = bytes((len(info.name.encode()),)) + info.name.encode()
        self.serializer = serializer_of(settings.serializer)
        self._encryption = encryption_for(self.configuration, info.name, keyring)
        self._seal = self._encryption.seal if self._encryption is not None else None
        self.is_encrypted = self._encryption is not None
        self.hides_keys = self._encryption is not None and self._encryption.hides_keys
        self._read_limits()

        timeout_s = None if settings.timeout is None else seconds_of(settings.timeout, "timeout")
        self._run_with(DirectRunner(connection, timeout_s))

    def _run_with(self, direct: DirectRunner) -> None:
        settings = self.settings
        timeout_s = None if settings.timeout is None else seconds_of(settings.timeout, "timeout")
        attempts = integer_of(settings.attempts, "attempts", 1, CALL_ATTEMPTS_MAX)
        self._direct = direct
        self.runner: Runner = direct
        if timeout_s is not None or attempts > 1:
            self.runner = RetryingRunner(direct, timeout_s, attempts)
        #: The runner for reads that the application did not ask for.
        self.untraced = self.runner
        if settings.trace is not None:
            self.runner = TracingRunner(self.runner, settings.trace, self.namespace)

    def through(self, connection: Connection, direct: DirectRunner) -> Operations:
        """Return operations with the same settings, over another connection and its runner."""
        other = copy.copy(self)
        other.connection, other._main = connection, self
        other._run_with(direct)
        return other

    def with_settings(self, **changes: Any) -> Operations:
        """Return operations over the same connection, with other `Settings`. None leaves a setting as it is."""
        given = {name: value for name, value in changes.items() if value is not None}
        other = Operations(
            self.connection, self._keyring, self.settings._replace(**{"name": self.namespace} | given), self.paging
        )
        if "ttl" in given:  # An inherited ttl may be too long for this namespace, but reads do not need it.
            other.lifetime_us(None)
        return other

    @property
    def engine(self) -> Engine:
        """The connection's engine, which may not be connected yet."""
        return self.connection.engine

    @property
    def configuration(self) -> Configuration:
        """The configuration of the client's current epoch."""
        return self.connection.engine.configuration

    @property
    def writer(self) -> bytes | None:
        """The public key that the client writes with, or None if it only reads."""
        return self.connection.engine.core.writer

    def open(self) -> Awaitable[Engine]:
        """Connect if necessary, and return the engine. Raises Misuse, PermissionDenied and Unavailable."""
        return self._direct.open()

    def limit(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return a context that raises TimeoutError if the operations in it take longer, on either driver."""
        return self._direct.limit(seconds)

    @asynccontextmanager
    async def deadline(self, why: str = "too few nodes answered") -> AsyncIterator[None]:
        """Apply the client's timeout to a wait that no runner limits. It must not write. Raises DeadlineExceeded."""
        timeout_s = None if self.settings.timeout is None else seconds_of(self.settings.timeout, "timeout")
        try:
            async with self._direct.limit(timeout_s):
                yield
        except TimeoutError:
            raise DeadlineExceeded(f"no result within {timeout_s:g} s: {why}") from None

    async def in_loop(self, work: Callable[[Operations], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `work(operations)` in the event loop. Pages need its window, which limits the load."""

        async def in_turn(space: Operations) -> T:
            async with (await space.open()).window.large_call():
                return await work(space)

        return await self._direct.in_loop(in_turn(self._main or self))

    # --- values of any size ---

    async def whole(self, slot: bytes, outcome: Outcome) -> Outcome:
        """Return the outcome of a read, with the whole value in place of the root of a large one."""
        if type(outcome) is not Found or not is_root(outcome.salted):
            return outcome
        return await self.in_loop(lambda space: space.paging.join(space, slot, outcome))

    async def read_values(self, slots: Sequence[bytes]) -> list[Outcome]:
        """Do `read_many`, and `whole` for each outcome."""
        outcomes = await self.read_many(slots)
        for at, outcome in enumerate(outcomes):
            if type(outcome) is Found and is_root(outcome.salted):
                outcomes[at] = await self.whole(slots[at], outcome)
        return outcomes

    def is_large(self, stored: bytes) -> bool:
        """Return whether stored bytes need pages."""
        return len(stored) > self._entry_bytes_max and self.whole_bytes_max > self.value_bytes_max

    async def write_large(
        self, slot: bytes, stored: bytes, expires_at_us: Expiry, only_if: bytes | LeaseCheck | None = None
    ) -> Outcome:
        """Do `Paging.write`, but return Failed in place of an error."""
        if only_if is None:
            self.engine.loads.overtake(slot)
        try:
            return await self.in_loop(
                lambda space: space.paging.write(
                    space, slot, stored, expiry_at(expires_at_us, space.cluster_us()), only_if
                )
            )
        except QuorumCacheError as error:
            return failure_of(error)

    async def write_value(self, slot: bytes, kind: int, stored: bytes, expires_at_us: Expiry) -> Outcome:
        """Do `write` for a value of any size, and free the pages of a large value that it replaces."""
        if self.is_large(stored):
            return await self.write_large(slot, stored, expires_at_us)
        outcome = await self.write(slot, kind, stored, expires_at_us)
        if self.paging.known and type(outcome) is Written:
            await self.release([slot])
        return outcome

    async def write_values(
        self, writes: Sequence[tuple[bytes, bytes]], kind: int, expires_at_us: Expiry
    ) -> list[Outcome]:
        """Do `write_value` for each pair of slot and value. Small values are written together."""
        most = self._entry_bytes_max
        small = [write for write in writes if len(write[1]) <= most]
        outcomes = await self.write_many(small, kind, expires_at_us)
        if self.paging.known:
            await self.release(slot for (slot, _), each in zip(small, outcomes, strict=True) if type(each) is Written)
        if len(small) == len(writes):
            return outcomes
        ended = iter(outcomes)
        engine = self.engine if small else await self.open()

        async def write_alone(slot: bytes, stored: bytes) -> Outcome:
            try:
                return await self.write_value(slot, kind, stored, expires_at_us)
            except Misuse:
                if not engine.closed:
                    raise
                return CLOSED  # The error would hide that other keys are written.

        return [next(ended) if len(stored) <= most else await write_alone(slot, stored) for slot, stored in writes]

    async def release(self, slots: Iterable[bytes]) -> None:
        """Do `Paging.release`. It costs nothing for slots in which the client has seen no large value."""
        if known := [slot for slot in slots if slot in self.paging.known]:
            await self._direct.in_loop(self.paging.release(self._main or self, known))

    def encode_whole(self, value: Any) -> bytes:
        """Do `encode` for a value that may get pages."""
        data = self.serialize_any_size(value)
        if len(data) > self.value_bytes_max:
            self.check_size(len(data), self.whole_bytes_max)
        return envelope.escape(data)

    @property
    def whole_bytes_max(self) -> int:
        """The size limit of a serialized value that may get pages."""
        return self.paging.bytes_max(self)

    @property
    def is_size_lowered(self) -> bool:
        """Whether an administrator has lowered the size limit of the namespace or the writer."""
        return self.own_bytes_max + self.is_encrypted * Encryption.bytes_more < VALUE_BYTES_MAX

    def _seal_for(self, value: bytes) -> Callable[[bytes, bytes, bytes], bytes] | None:
        """Return the function that encrypts `value`. A root stays readable, because backups follow it to its pages."""
        return None if envelope.is_long_string(value) else self._seal

    # --- reads ---

    def read(self, slot: bytes, full: bool = False) -> Awaitable[Outcome]:
        """Read a slot. With `full`, the outcome includes the entry with its certificate."""
        return self.runner.one(lambda token: self.connection.engine.core.read(slot, token, full=full), is_write=False)

    async def read_many(self, slots: Sequence[bytes]) -> list[Outcome]:
        """Read slots, and return their outcomes in order."""
        connection = self.connection
        return await self.run_many(
            len(slots), lambda token, i: connection.engine.core.read(slots[i], token), is_write=False
        )

    def check_miss(self, outcome: Outcome, strict: bool | None = None) -> None:
        """Raise the error of a read that found no value, unless the read counts as a miss.

        With `strict`, a miss counts only if f+1 nodes vouch for it. None stands for the client's setting. In mode
        primary, None stands for False.
        """
        if type(outcome) is not Missed:
            raise error_of(outcome)
        needed = self.configuration.f + 1
        if outcome.vouchers >= needed:
            return
        if not self.is_primary:  # In mode primary, one node answers even if the cluster is healthy.
            self.connection.counts["reads_missed_uncertain"] += 1
            self.connection.loader_limit.note_outage()
            if strict is None:
                strict = self.settings.strict
        if strict:
            raise Unavailable(
                f"only {outcome.vouchers} nodes vouch for the miss, {needed} would make it certain: the key may "
                "have a value that too few nodes could confirm in time. Try again"
            )

    # --- writes ---

    def write(self, slot: bytes, kind: int, value: bytes, expires_at_us: Expiry) -> Awaitable[Outcome]:
        """Write a slot; `kind` is PUT or DELETE. A loader that is running for the slot will not store its result."""
        self.connection.engine.loads.overtake(slot)
        writing = self.runner.one(partial(self.queue_write, slot, kind, value, expires_at_us), is_write=True)
        return _deleting(writing) if kind == DELETE else writing

    async def write_fills(self, writes: Sequence[Fill]) -> list[Outcome]:
        """Store values unless their slots have newer entries, and return the outcomes: Written, Unchanged or Failed."""

        def begin(token: Token, i: int) -> None:
            slot, value, expires_at_us, header, stamp_range = writes[i]
            engine = self.connection.engine
            if self.is_exact:
                token = _AsWritten(token)
                engine.window.weigh(token, EXACT_BYTES + len(value))
                engine.core.exact(slot, Swap(header, Change(PUT, value, expires_at_us)), token)
            else:
                engine.core.write(
                    slot,
                    PUT,
                    value,
                    expires_at_us,
                    token,
                    seal=self._seal and self._seal_for(value),
                    stamp_range=stamp_range,
                )
                engine.window.weigh(token, len(value))

        with unrefused():  # The values have been loaded.
            if len(writes) == 1:
                return [await self.runner.one(lambda token: begin(token, 0), is_write=True)]
            return await self.run_many(len(writes), begin, is_write=True)

    async def write_many(
        self, writes: Sequence[tuple[bytes, bytes]], kind: int, expires_at_us: Expiry
    ) -> list[Outcome]:
        """Do `write` for each pair of slot and value, and return the outcomes in order."""
        if len(self.engine.loads):
            for slot, _ in writes:
                self.engine.loads.overtake(slot)

        def begin(token: Token, i: int) -> None:
            slot, value = writes[i]
            self.queue_write(slot, kind, value, expires_at_us, token)

        writing = self.run_many(len(writes), begin, is_write=True)
        return await (_deleting(writing) if kind == DELETE else writing)

    def compare_and_set(self, slot: bytes, change: Changer) -> Awaitable[Outcome]:
        """Replace the entry of an exact slot by the result of `change`, atomically."""

        def begin(token: Token) -> None:
            self.engine.core.exact(slot, change, token)
            self.engine.window.weigh(token, EXACT_BYTES)

        return self.runner.one(begin, is_write=True)

    def queue_write(
        self,
        slot: bytes,
        kind: int,
        value: bytes,
        expires_at_us: Expiry,
        token: Token,
        details: bytes | Callable[[bytes], bytes] = b"",
        base_expires_at_us: Expiry = 0,
    ) -> None:
        """Give the core a write that has a place in the window. The arguments are those of `WriteQueue.write`."""
        engine = self.connection.engine
        if self.is_exact:
            token = _AsWritten(token)
            engine.window.weigh(token, EXACT_BYTES + len(value))
            engine.core.exact(slot, _overwrite(self.paging, slot, kind, value, expires_at_us), token)
            return
        engine.core.write(
            slot,
            kind,
            value,
            expires_at_us,
            token,
            details,
            base_expires_at_us,
            seal=self._seal and self._seal_for(value),
        )
        engine.window.weigh(token, len(value))

    async def run_many(self, count: int, begin: Begin, *, is_write: bool) -> list[Outcome]:
        """Run the `count` operations that `begin` queues, and return their outcomes in order."""
        if count > MANY_MAX:
            raise Misuse(f"{count} keys in one call; at most {MANY_MAX} are allowed: split it")
        return await self.runner.many(count, begin, is_write=is_write) if count else []

    # --- keys ---

    def slot(self, key: Key) -> bytes:
        """Return the slot of a plain key. Raises InvalidKey, and Misuse if this namespace's keys have fields."""
        if self.type in FIELD_TYPES:
            raise Misuse(
                f"the namespace {self.namespace!r} is of type {self.type}: use "
                f"client.{FIELD_TYPES[self.type].handle_method}(key), or a namespace of registers"
            )
        return self.base_slot(key)

    def plain_slots(self, keys: list[bytes]) -> list[bytes]:
        """Do `slot` for each of `keys`, but faster. The caller has checked their lengths."""
        if self.hides_keys or self.type in FIELD_TYPES:
            return [self.slot(key) for key in keys]
        heads = _slot_heads(self._prefix)
        return [heads[len(key)] + key + b"\0\0" for key in keys]

    def exact_slot(self, key: Key) -> bytes:
        """Return the slot of `key` for a compare-and-set. Raises Misuse unless the namespace is exact."""
        self.check_exact("add, cas, incr, append, update, locks and other kinds of compare-and-set")
        return self.slot(key)

    def check_exact(self, calls: str) -> None:
        """Raise Misuse unless the namespace is exact. `calls` names the calls that need that."""
        if self.is_exact:
            return
        name = next((info.name for info in self.configuration.namespaces if info.type == EXACT), None)
        remedy = f'use client.namespace("{name}")' if name else "have the cluster's administrators add one"
        raise Misuse(
            f"the namespace {self.namespace!r} is of type {self.type}, but {calls} are for namespaces of "
            f'type "exact": {remedy}'
        )

    def base_slot(self, key: Key) -> bytes:
        """Return the slot of `key` itself, without a field, in a namespace of any type. Raises InvalidKey."""
        data = key if type(key) is bytes else key_bytes(key)
        length = len(data)
        if not 0 < length <= KEY_BYTES_MAX:
            raise InvalidKey(f"a key of {length} bytes; keys have 1 to {KEY_BYTES_MAX} bytes")
        if self._encryption is not None:
            data = self._encryption.name_of(data)
            length = len(data)
        return b"%b%b%b\0\0" % (self._prefix, length.to_bytes(2, "big"), data)

    # --- values ---

    def decode(self, read: tuple[bytes, Found]) -> Any | Stale:
        """Return the value for a pair of slot and outcome, or STALE_VALUE if the value has expired."""
        slot, found = read
        return self.value_of(found.salted[SALT_BYTES:] if self._encryption is None else self.bytes_of(slot, found))

    def value_of(self, data: bytes) -> Any | Stale:
        """Do the same as `decode` for stored bytes that are not encrypted."""
        if data[:1] != b"\xc1":
            return self.serializer.loads(data)
        stored = envelope.parse_value(data)
        if stored.fresh_until_us and self.cluster_us() >= stored.fresh_until_us:
            return STALE_VALUE
        return None if stored.data is None else self.serializer.loads(stored.data)

    def bytes_of(self, slot: bytes, found: Found) -> bytes:
        """Return the decrypted bytes that a read found, including any envelope. Raises CannotOpen."""
        return self.decrypt(slot, found.header, found.salted)

    def decrypt(self, slot: bytes, header: bytes, salted: bytes) -> bytes:
        """Return the value in `salted` without its salt, decrypted if necessary. Raises CannotOpen."""
        value = salted[SALT_BYTES:]
        if self._encryption is None or type(salted) is Joined or is_root(salted):
            return value
        return self._encryption.open(slot, header_stamp(header), value)

    def encode(self, value: Any) -> bytes:
        """Return the bytes to store for the value of a plain key. Raises InvalidValue."""
        return envelope.escape(self.serialize(value))

    def serialize(self, value: Any) -> bytes:
        """Return the serializer's bytes for `value`. Raises InvalidValue, also if the value is too large."""
        data = self.serialize_any_size(value)
        self.check_size(len(data), self.value_bytes_max)
        return data

    def check_size(self, size: int, most: int) -> None:
        """Raise InvalidValue if a value of `size` bytes is above the limit `most`."""
        if size > most:
            raise InvalidValue(f"a value of {size} bytes; the namespace {self.namespace!r} takes at most {most}")

    def serialize_any_size(self, value: Any) -> bytes:
        """Return the serializer's bytes for `value`, without checking their length."""
        data = self.serializer.dumps(value)
        if type(data) is not bytes:
            # For example json.dumps. Without this check, the whole batch would fail when it is sent.
            raise InvalidValue(
                f"the serializer returned a {type(data).__name__}, where bytes are expected: let it encode its result, "
                'or use a built-in one, such as serializer="json"'
            )
        return data

    @property
    def value_bytes_max(self) -> int:
        """The size limit of a serialized value in the current epoch."""
        if self._limited_by is not self.connection.engine.configuration:
            self._read_limits()
        return self._value_bytes_max

    @property
    def own_bytes_max(self) -> int:
        """The same as `value_bytes_max`, or the limit of this client's writer if that is lower."""
        if self._limited_by is not self.connection.engine.configuration:
            self._read_limits()
        return self._own_bytes_max

    def _read_limits(self) -> None:
        """Take the namespace's limits from the configuration of the current epoch. There, 0 means no limit."""
        self._limited_by = self.configuration
        info = self._limited_by.namespace(self._prefix[1:])
        size_max, self._ttl_s_max = (0, 0) if info is None else (info.value_bytes_max, info.ttl_s_max)
        more = Encryption.bytes_more if self._encryption is not None else 0
        self._value_bytes_max = min(size_max or VALUE_BYTES_MAX, VALUE_BYTES_MAX) - more
        self._entry_bytes_max = min(self.paging.entry_bytes_max, VALUE_BYTES_MAX - more)
        writer = self._limited_by.writer_by_key(self.writer or b"")
        own_max = 0 if writer is None else writer.limits.value_bytes_max
        self._own_bytes_max = min(self._value_bytes_max, (own_max or VALUE_BYTES_MAX) - more)

    # --- times ---

    def expiry(self, ttl: Duration | None) -> Expiry:
        """Return the expiry of a value that lives for `ttl` from its write. Raises InvalidValue."""
        lifetime_us = self.lifetime_us(ttl)
        return Lifetime(lifetime_us) if lifetime_us else 0

    def expires_at(self, ttl: Duration | None) -> int:
        """Return the cluster time at which `ttl` ends if it begins now, or 0. The client must be connected."""
        return expiry_at(self.expiry(ttl), self.cluster_us())

    def lifetime_us(self, ttl: Duration | None) -> int:
        """Return the time to live in microseconds; 0 stands for no end. Raises InvalidValue."""
        if ttl is None:
            ttl = self.settings.ttl
        ttl_s = math.inf if ttl is None else seconds_of(ttl, "ttl")
        if self._limited_by is not self.connection.engine.configuration:
            self._read_limits()
        limit = self._ttl_s_max
        if limit and ttl_s > limit:
            given = "no ttl" if ttl_s == math.inf else f"a ttl of {ttl_s:g} s"
            raise InvalidValue(
                f"{given}; the namespace {self.namespace!r} takes only values that live {limit} s at most"
            )
        if ttl_s == math.inf:
            return 0
        if ttl_s * 1e6 > _LIFETIME_US_MAX:
            raise InvalidValue(f"a ttl of {ttl_s:g} s is too long; use None for a value that never expires")
        return math.ceil(ttl_s * 1e6)

    def left_s(self, expires_at_us: int) -> float | None:
        """Return the seconds until `expires_at_us`: `math.inf` for never, and None if that time has passed."""
        if not expires_at_us:
            return math.inf
        left_s = (expires_at_us - self.cluster_us()) / 1e6
        return left_s if left_s > 0 else None

    def cluster_us(self) -> int:
        """Return the cluster time in microseconds since 1970."""
        return self.engine.core.clock.time_us(now_us())


@cache
def _slot_heads(prefix: bytes) -> list[bytes]:
    """Return the bytes before the key in a slot of one namespace, for each length of a key."""
    return [prefix + length.to_bytes(2, "big") for length in range(KEY_BYTES_MAX + 1)]


async def _deleting(work: Awaitable[T]) -> T:
    with deleting():
        return await work


def _namespace_in(configuration: Configuration, name: str | None) -> NamespaceInfo:
    """Return the namespace called `name`, or the first one if `name` is None. Raises Misuse."""
    for info in configuration.namespaces:
        if name in (None, info.name):
            return info
    names = ", ".join(info.name for info in configuration.namespaces)
    raise Misuse(f"the cluster has no namespace {name!r}; it has {names or 'none'}")


def _overwrite(paging: Paging[Operations], slot: bytes, kind: int, value: bytes, expiry: Expiry) -> Changer:
    """Return a plain write or delete as a compare-and-set that accepts any current value."""

    # A missing key gets a tombstone too, which tells the running loaders of other clients about the delete.
    def overwrite(header: bytes, salted: bytes, cluster_us: int) -> Change:
        if is_root(salted):
            paging.note(slot, salted[SALT_BYTES:])
        return Change(kind, value, expiry_at(expiry, cluster_us))

    return Joining(Creating(overwrite))


class _AsWritten:
    """The token of a plain write in an exact namespace. It reports a successful compare-and-set as `Written`."""

    __slots__ = ("_token",)

    def __init__(self, token: Token) -> None:
        self._token = token

    def done(self) -> bool:
        return self._token.done()

    def note_queued(self, is_queued: bool) -> None:
        note_queued(self._token, is_queued)

    def set_result(self, outcome: Outcome, /) -> None:
        if isinstance(outcome, Decided):
            outcome = Written(header_stamp(outcome.header))
        self._token.set_result(outcome)
