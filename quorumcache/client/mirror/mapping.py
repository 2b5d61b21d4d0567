"""`Mirror`, the read-only mapping that programs use."""

import inspect
import logging
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Final, Self

from quorumcache.client.mirror.content import Content, Held, Unreadable
from quorumcache.client.mirror.follower import Follower
from quorumcache.client.mirror.replica import Replica
from quorumcache.driver.cursor import as_given, prefix_bytes
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.scopes.scope import as_barrier
from quorumcache.driver.values.arguments import Duration, Key, integer_of, key_bytes, seconds_of
from quorumcache.errors import Misuse

REFRESH_S: Final = 60
MIRROR_BYTES_MAX: Final = 64 << 20

_log: Final = logging.getLogger("quorumcache.client")


class Mirror[V = Any](Mapping[Key, V]):
    """A read-only mapping of the keys that begin with a prefix. It follows their changes, and a look-up asks no node.

        async with client.mirror("flag:") as flags:
            flags.get("flag:dark")

    `Client.mirror` returns it. In an outage it keeps its values, and `is_stale` is true. It catches up by itself.

    A look-up raises InvalidValue or CannotOpen if the key's value cannot be read. All look-ups raise after an error
    that has ended the mirror: PermissionDenied if the client has lost its right, or Misuse if the client is closed.
    """

    def __init__(
        self,
        operations: Operations,
        prefix: Key,
        *,
        fallback: Mapping[Any, V] | None,
        on_change: Callable[[Key], object] | None,
        refresh: Duration,
        bytes_max: int,
    ) -> None:
        """Internal: use `Client.mirror`."""
        if inspect.iscoroutinefunction(on_change) or not (on_change is None or callable(on_change)):
            raise Misuse("on_change has to be a function that takes a key, and is not async")
        self._operations = operations
        self._prefix = prefix
        self._on_change = on_change
        self._fallback = None if fallback is None else self._checked(fallback)
        self._content = Content(integer_of(bytes_max, "bytes_max", 1), self._report_change)
        refresh_s = seconds_of(refresh, "refresh")
        self._follower = Follower(operations, prefix, self._content, refresh_s, may_begin_stale=fallback is not None)
        self._replica: Replica | None = None
        self._has_begun = self._is_closed = False
        #: An object that has to live as long as the mirror runs.
        self._owner: object = None

    def __repr__(self) -> str:
        return f"<Mirror of {self._prefix!r}, {len(self._content.held)} keys{', stale' if self.is_stale else ''}>"

    @as_barrier
    async def __aenter__(self) -> Self:
        """Read all keys. Raises Misuse beyond `bytes_max`, and Unavailable in an outage unless it has a `fallback`."""
        if self._replica is not None or self._is_closed:
            raise Misuse("a mirror can begin only once: make a new one")
        for key, held in (self._fallback or {}).items():
            if not self._content.put(key, held):
                raise Misuse(f"the keys of fallback need more than {self._content.overflow_text()}")
        self._replica = Replica(self._follower)
        try:
            await self._replica.started()
            if not self._follower.is_stale:
                self._follower.selection.warn_if_mistaken()
        except BaseException:
            self.close()
            raise
        self._has_begun = True
        if self._on_change is not None:
            self._operations.connection.on_fork(self._resume)
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop following the changes. The values stay, and are stale."""
        self._is_closed = True
        self._owner = None
        if self._replica is not None:
            self._replica.close()

    @property
    def is_stale(self) -> bool:
        """Whether changes may be missing: in an outage, after a gap, beyond `bytes_max`, or if changes come too fast.

        An outage shows within 2 op_time, which is 10 s by default.
        """
        replica = self._replica
        return self._is_closed or replica is None or replica.is_copied or replica.follower.is_stale

    @as_barrier
    async def sync(self) -> None:
        """Return when the mirror shows each write that was complete before this call. Otherwise raise Unavailable.

        This lists and reads all keys, as the start does. Calls that wait at the same time share that work.
        """
        if self._is_closed:
            raise Misuse("this mirror is closed")
        self._resume()
        await self._running().sync()

    def copy(self) -> dict[Key, V]:
        """Return the content at one moment as a dict. Unlike `dict(mirror)`, this is safe in any thread."""
        return {key: _value_of(key, held) for key, held in self._held().copy().items()}

    def items(self) -> ItemsView[Key, V]:
        """Return the items of a `copy`."""
        return self.copy().items()

    def values(self) -> ValuesView[V]:
        """Return the values of a `copy`."""
        return self.copy().values()

    def __getitem__(self, key: Key) -> V:
        value: V = _value_of(key, self._held()[self._like_prefix(key)])
        return value

    def __contains__(self, key: object) -> bool:
        return self._like_prefix(key) in self._held()

    def __iter__(self) -> Iterator[Key]:
        return iter(self._held().copy())

    def __len__(self) -> int:
        return len(self._held())

    # --- internals ---

    def _running(self) -> Replica:
        if self._operations.connection.is_closed and not self._is_closed:
            raise Misuse("the client of this mirror is closed")
        if self._replica is None or not self._has_begun:
            raise Misuse("the mirror has not begun: enter it with `async with` first")
        return self._replica

    def _held(self) -> dict[Key, Held]:
        replica = self._running()
        if replica.is_copied and not self._is_closed:
            raise Misuse("this mirror is from before a fork: await its sync() in this process first")
        replica.check()
        return self._content.held

    def _resume(self) -> None:
        """Follow the keys in this process, if it is a fork that does not do so yet."""
        if not self._is_closed and self._running().is_copied:
            self._begin_again()

    def _begin_again(self) -> None:
        """Follow the keys in the caller's event loop. The values stay until they are read again."""
        self._running().close()
        self._content = self._content.copy()
        self._follower = self._follower.successor(self._content)
        self._replica = Replica(self._follower)
        if self._is_closed:  # Another thread may have closed the previous replica.
            self.close()

    def _like_prefix(self, key: Any) -> Any:
        """Return `key` in the form in which the mirror holds it. Text and its bytes name the same key."""
        if isinstance(key, bytes):
            return as_given(key, self._prefix)
        if isinstance(key, str) and isinstance(self._prefix, bytes):
            return key.encode(errors="surrogatepass")
        return key

    def _checked(self, fallback: Mapping[Any, V]) -> dict[Key, Held]:
        if not isinstance(fallback, Mapping):
            raise Misuse(f"fallback has to be a dict of keys and values, not a {type(fallback).__name__}")
        for key in fallback:
            if not key_bytes(key).startswith(prefix_bytes(self._prefix)):
                raise Misuse(f"fallback has the key {key!r:.80}, which does not begin with {self._prefix!r}")
        return {self._like_prefix(key): Held(value, 0, "fallback") for key, value in fallback.items()}

    def _report_change(self, key: Key) -> None:
        if self._on_change is None or self._is_closed or not self._has_begun:
            return
        try:
            self._on_change(key)
        except Exception:  # noqa: BLE001 - a user's function may raise anything
            _log.exception("on_change of the mirror of %r has failed", self._prefix)


def _value_of(key: Key, held: Held) -> Any:
    if type(held.value) is Unreadable:
        raise held.value.kind(f"the value of {key!r} cannot be read: {held.value.text}")
    return held.value
