"""`Mirror`, the read-only mapping that programs use."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from typing import Any, Final, Self

from quorumcache.client.mirror.content import Content, Held, Unreadable
from quorumcache.client.mirror.follower import Follower
from quorumcache.driver.cursor import as_given
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.scopes.scope import as_barrier
from quorumcache.driver.values.arguments import Duration, Key, integer_of, seconds_of
from quorumcache.driver.values.value_type import V
from quorumcache.errors import Misuse

REFRESH_S: Final = 60
MIRROR_BYTES_MAX: Final = 64 << 20

_log: Final = logging.getLogger("quorumcache.client")


class Mirror(Mapping[Key, V]):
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
        on_change: Callable[[Key], object] | None,
        refresh: Duration,
        bytes_max: int,
    ) -> None:
        """Internal: use `Client.mirror`."""
        if inspect.iscoroutinefunction(on_change) or not (on_change is None or callable(on_change)):
            raise Misuse("on_change has to be a function that takes a key, and is not async")
        # The client's limit for one call may be too short for a batch.
        self._operations = operations.with_settings(timeout=None if operations.settings.timeout is None else math.inf)
        self._operations.stop_counting()
        self._prefix = prefix
        self._on_change = on_change
        self._content = Content(integer_of(bytes_max, "bytes_max", 1), self._report_change)
        self._follower = Follower(self._operations, prefix, self._content, seconds_of(refresh, "refresh"))
        self._task: asyncio.Task[None] | None = None
        #: The error that has ended the mirror before it was closed.
        self._error: BaseException | None = None
        self._is_closed = False
        self._process = this_process()

    def __repr__(self) -> str:
        return f"<Mirror of {self._prefix!r}, {len(self._content.held)} keys{', stale' if self.is_stale else ''}>"

    @as_barrier
    async def __aenter__(self) -> Self:
        """Read all keys. Raises Unavailable if that fails, and Misuse if they need more than `bytes_max`."""
        if self._task is not None or self._is_closed:
            raise Misuse("a mirror can begin only once: make a new one")
        self._process = this_process()
        self._task = asyncio.create_task(self._follower.run(), name="mirroring")
        self._task.add_done_callback(self._note_end)
        begun = asyncio.create_task(self._follower.begun.wait())
        try:
            await asyncio.wait([self._task, begun], return_when=asyncio.FIRST_COMPLETED)
            self._held()
        except BaseException:
            begun.cancel()
            self.close()
            raise
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop following the changes. The values stay, and are stale."""
        self._is_closed = True
        if self._task is not None:
            with suppress(RuntimeError):  # The event loop has ended.
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    @property
    def is_stale(self) -> bool:
        """Whether changes may be missing: in an outage, after a gap, beyond `bytes_max`, or if changes come too fast.

        An outage shows within 2 op_time, which is 10 s by default.
        """
        is_forked = self._process != this_process()
        return self._is_closed or is_forked or self._follower.is_stale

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

    def _held(self) -> dict[Key, Held]:
        if self._operations.connection.is_closed and not self._is_closed:
            raise Misuse("the client of this mirror is closed")
        if self._error is not None:
            raise self._error.with_traceback(None)
        if not self._follower.begun.is_set():
            raise Misuse("the mirror has not begun: enter it with `async with` first")
        return self._content.held

    def _like_prefix(self, key: Any) -> Any:
        """Return `key` in the form in which the mirror holds it. Text and its bytes name the same key."""
        if isinstance(key, bytes):
            return as_given(key, self._prefix)
        if isinstance(key, str) and isinstance(self._prefix, bytes):
            return key.encode(errors="surrogatepass")
        return key

    def _note_end(self, task: asyncio.Task[None]) -> None:
        error = Misuse("the event loop of this mirror has ended") if task.cancelled() else task.exception()
        if not self._is_closed:
            self._error = error

    def _report_change(self, key: Key) -> None:
        if self._on_change is None or self._is_closed or not self._follower.begun.is_set():
            return
        try:
            self._on_change(key)
        except Exception:  # noqa: BLE001 - a user's function may raise anything
            _log.exception("on_change of the mirror of %r has failed", self._prefix)


def _value_of(key: Key, held: Held) -> Any:
    if type(held.value) is Unreadable:
        raise held.value.kind(f"the value of {key!r} cannot be read: {held.value.text}")
    return held.value
