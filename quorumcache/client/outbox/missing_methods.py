"""Tells a user who calls a method of the client on an outbox what to write instead."""

from typing import Any, Final

_IN_CLIENT: Final = "this needs the cluster, so call it on the client"
#: By the name of the method.
_OF_OUTBOX: Final = {
    **dict.fromkeys(
        ("incr", "decr", "incrby", "decrby"),
        "write outbox.counter(key).add(amount), or outbox.update(key, lambda number: number + amount) for a kept key",
    ),
    **dict.fromkeys(("add", "setnx"), "write outbox.set(key, value, base=None)"),
    "cas": "write outbox.set(key, new, base=expected)",
    "append": "write outbox.update(key, lambda value: value + data)",
    **dict.fromkeys(("touch", "expire"), "write outbox.update(key, lambda value: value, ttl=ttl)"),
    "exists": "write outbox.get(key) is not None",
    "get_many": "call outbox.get(key) for each key. It asks no node",
    "scan": "write outbox.keys(prefix)",
    **dict.fromkeys(
        ("set_many", "delete_many", "clear", "transaction", "transact", "pipeline"),
        "make the changes in `with outbox.batch() as batch:`. That stores all or none, but delivers them separately",
    ),
    "lock": "a lock needs the cluster, so write client.lock(key, ttl). At one site, outbox.update needs no lock",
    **dict.fromkeys(("namespace", "within"), "write client.namespace(name).outbox(...), with the same directory"),
    "close": "close the client, which closes its outboxes",
    **dict.fromkeys(("ttl", "watch", "mirror", "cached", "get_or_load"), _IN_CLIENT),
}
#: By the type of the key, and the name of the method.
_OF_HANDLES: Final = {
    "counter": {"incr": "write add(amount)", "get": "write value()"},
    "set": {"contains": "write element in members()", "size": "write len(members())"},
    "map": {"delete": "write clear(), which removes the names that this site shows", "size": "write len(items())"},
}


def missing_in_outbox(outbox: object, name: str) -> Any:
    """Be the `__getattr__` of an outbox. Raises AttributeError."""
    return _missing(outbox, name, _OF_OUTBOX.get(name))


def missing_in_handle(handle: Any, name: str) -> Any:
    """Be the `__getattr__` of a counter, set, map or siblings of an outbox. Raises AttributeError."""
    advice = _IN_CLIENT if name in ("delete", "ttl", "touch", "watch") else None
    return _missing(handle, name, _OF_HANDLES.get(type(handle).type, {}).get(name, advice))


def _missing(owner: object, name: str, advice: str | None) -> Any:
    if advice is None:
        return object.__getattribute__(owner, name)  # This raises the usual error, or that of a property.
    # With `name=None`, Python adds no guess of its own.
    raise AttributeError(f"{type(owner).__name__!r} object has no attribute {name!r}: {advice}", name=None)
