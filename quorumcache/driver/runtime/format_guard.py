"""Keeps a request out of an epoch in which its namespace has another format than the one it was encoded for (§9).

Until a format changes, engines do not ask the guard, and calls pay nothing. From then on, each request has to show
that it fits: a write names its format, and a slot shows whether its key is hidden.

The guard also keeps requests out of maps and sets that wait for `admin separate-maps`. Their keys may be elsewhere.
"""

import copy
from collections.abc import Container, Iterable
from typing import Final, Protocol
from weakref import ref

from quorumcache.core.client.failures import format_changed
from quorumcache.core.client.outcome import Failed
from quorumcache.core.config import Configuration
from quorumcache.core.config.formats import Format, Formats, formats_in, namespace_of
from quorumcache.core.config.model import EXACT
from quorumcache.core.model import slot_parts
from quorumcache.core.types.pages import CLIENT_PAGE_PREFIX, TOKEN_END
from quorumcache.driver.runtime import requests as r
from quorumcache.files.data_keys import HIDDEN_NAME_BYTES

#: The requests that need one type of namespace.
_TYPES: Final = {
    r.AddToCounter: "counter",
    **dict.fromkeys((r.ChangeSlot, r.ReadVersions, r.CommitWrites, r.AwaitTurn, r.RenewTurn, r.LeaveQueue), EXACT),
}


class Encoder(Protocol):
    """An object that encodes requests for one namespace."""

    def forget_format(self, namespaces: Container[bytes]) -> None:
        """Read the format again before the next use, if the object's namespace is among `namespaces`."""


class HiddenSlot(bytes):
    """A slot whose key is hidden. A key in the clear can have the same length, so the bytes do not show that."""


class ClearSlot(bytes):
    """A slot whose key is not hidden."""


class FormatGuard:
    """The formats of an engine's namespaces, and the objects that encode requests for them."""

    def __init__(self, configuration: Configuration) -> None:
        #: The formats in the present epoch. Each difference brings another object.
        self.formats: Formats = formats_in(configuration)
        #: The namespaces that were removed or have changed their format, each with the last format that has ended.
        self.ended: dict[bytes, Format] = {}
        #: The namespaces that have had both hidden and clear keys.
        self._mixed: frozenset[bytes] = frozenset()
        self._encoders: dict[int, ref[Encoder]] = {}
        #: Set for commands that handle both places of a shared map themselves, such as `backup`.
        self.admits_shared = False

    def copy(self) -> FormatGuard:
        """Return the guard for another engine, which may get the same requests."""
        return copy.copy(self)

    def register(self, encoder: Encoder) -> None:
        """Tell `encoder` whenever a namespace gets another format."""
        encoders = self._encoders
        identity = id(encoder)
        encoders[identity] = ref(encoder, lambda _: encoders.pop(identity, None))

    def follow(self, configuration: Configuration) -> None:
        """Take the formats of the engine's next epoch. The encoders have to see `configuration` already."""
        before = self.formats
        after = formats_in(configuration)
        if after == before:
            return
        latest = {**self.ended, **before}
        changed = [name for name, present in after.items() if latest.get(name, present) != present]
        self._mixed |= {name for name in changed if latest[name].hide_keys != after[name].hide_keys}
        self.ended = self.ended | {name: former for name, former in before.items() if after.get(name) != former}
        self.formats = after
        for encoder in self._encoders.copy().values() if changed else ():  # Other threads may add some.
            if (alive := encoder()) is not None:
                alive.forget_format(changed)

    def slot_type(self, namespace: bytes) -> type[bytes] | None:
        """Return the type that the slots of `namespace` need, or None if plain bytes do."""
        if namespace not in self._mixed or namespace not in self.formats:
            return None
        return HiddenSlot if self.formats[namespace].hide_keys else ClearSlot

    def removed_namespace(self, request: r.Request) -> bytes | None:
        """Return a namespace of `request` that has been removed and not been added again, or else None."""
        return next((name for name in _namespaces_of(request) if name in self.ended and name not in self.formats), None)

    def is_for_shared(self, request: r.Request, configuration: Configuration) -> bool:
        """Return whether `request` has to be refused, because it uses a shared map or set."""
        shared = () if self.admits_shared else configuration.shared_namespaces
        return bool(shared) and any(name.decode() in shared for name in _namespaces_of(request))

    def refusal(self, request: r.Request) -> Failed | None:
        """Return the outcome of a request that was encoded for another format of its namespace, or else None."""
        for namespace in _namespaces_of(request):
            if namespace in self.ended and namespace in self.formats and not self._fits(request, namespace):
                return format_changed(namespace)
        return None

    def _fits(self, request: r.Request, namespace: bytes) -> bool:
        present = self.formats[namespace]
        match request:
            case r.AskChanges(watching) | r.AwaitChanges(watching):
                return formats_in(watching.configuration).get(namespace) == present
            case r.ListKeys(prefix=prefix):
                return not (present.hide_keys and prefix) or prefix.startswith(CLIENT_PAGE_PREFIX)
            case r.ListLoads(prefix=prefix, infix=infix):
                return not (present.hide_keys and (prefix or infix))
            case r.WriteSlot() if request.format != present:
                return False
        has_type = _TYPES.get(type(request), present.type) == present.type
        slots = [slot for slot in _slots_of(request) if namespace_of(slot) == namespace]
        return has_type and all(self._has_fitting_key(slot, namespace) for slot in slots)

    def _has_fitting_key(self, slot: bytes, namespace: bytes) -> bool:
        wanted = self.slot_type(namespace)
        key = slot_parts(slot)[1]
        if wanted is None or key.startswith(CLIENT_PAGE_PREFIX):
            return True
        if len(key.removesuffix(TOKEN_END)) != HIDDEN_NAME_BYTES:
            return wanted is ClearSlot
        return type(slot) is wanted or (wanted is ClearSlot and self.formats[namespace].type != "register")


def _namespaces_of(request: r.Request) -> Iterable[bytes]:
    match request:
        case r.ListKeys(namespace) | r.ListLoads(namespace) | r.AskRoom(namespace):
            return (namespace,)
        case r.AskChanges(watching) | r.AwaitChanges(watching):
            return (watching.subject.namespace,)
    return dict.fromkeys(map(namespace_of, _slots_of(request)))


def _slots_of(request: r.Request) -> Iterable[bytes]:
    match request:
        case r.ReadEntry(slot) | r.ReadSlot(slot) | r.WriteSlot(slot) | r.ChangeSlot(slot) | r.AddToCounter(slot):
            return (slot,)
        case r.ReadCopy(copy=kept):
            return (kept.slot,)
        case r.ConfirmCopies(wanted=wanted):
            return [kept.slot for kept in wanted]
        case r.ReadVersions(slots) | r.AskLoads(slots):
            return slots
        case r.CommitWrites(expected, writes):
            return [*expected, *writes]
        case r.AwaitTurn(ticket) | r.RenewTurn(ticket) | r.LeaveQueue(ticket):
            return (ticket.slot,)
    return ()
