"""Lets a program create client objects before the cluster's configuration is known.

A worker process learns the configuration from its *agent*, the local process that talks to the nodes for it. The agent
may start later than the worker. So an attribute that depends on the configuration is declared with `late()`, and is
computed when it is first read. `unbind` forgets these attributes, so that they are computed again.
"""

from typing import Any

from quorumcache.errors import Unavailable


class _Late:
    def __init__(self, meanwhile: object) -> None:
        self._meanwhile = meanwhile

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if instance is None:
            return self
        try:
            instance._bind()
        except Unavailable:
            if self._meanwhile is None:
                raise
            return self._meanwhile
        return vars(instance)[self._name]


def late(meanwhile: object = None) -> Any:
    """Declare an attribute that the object's `_bind()` sets. Any thread may call that, also more than once.

    Reading the unset attribute calls `_bind`. If that raises Unavailable, so does the read, or it gives `meanwhile`.
    """
    return _Late(meanwhile)


def unbind(instance: object) -> None:
    """Unset the late attributes of `instance`, so that the next read of one calls `_bind` again."""
    for name in list(vars(instance)):
        if isinstance(getattr(type(instance), name, None), _Late):
            vars(instance).pop(name, None)
