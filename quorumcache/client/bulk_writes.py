"""Keeps the promise of a bulk write: after an error, each of its keys is either stored or in `error.failed`.

Otherwise a loop that retries the failed keys would drop the batch, if an error came before the first key was sent.
"""

import inspect
from annotationlib import Format
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import wraps
from types import TracebackType
from typing import Any, cast

from quorumcache.driver.scopes.scope import is_deferred
from quorumcache.errors import QuorumCacheError, copy_of


def bulk_write[Method: Callable[..., Any]](method: Method) -> Method:
    """Let each error of an async or blocking `method` name the keys that it has not stored.

    Its first parameter has the keys: a mapping, an iterable, or `*names`.
    """
    parameter = list(inspect.signature(method, annotation_format=Format.FORWARDREF).parameters.values())[1]
    is_variadic = parameter.kind is parameter.VAR_POSITIONAL

    def keys_in(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, tuple[Any, ...]]:
        """Return the keys, and the positional arguments for `method`."""
        if is_variadic:
            return args, args
        if not args and parameter.name in kwargs:
            args = (kwargs.pop(parameter.name),)
        if not args or isinstance(args[0], Mapping):
            return (args[0] if args else ()), args
        if parameter.name == "items" and hasattr(args[0], "items"):  # It need not be a `Mapping`.
            return [key for key, _ in args[0].items()], args
        keys = listed(args[0])
        return keys, (keys, *args[1:])

    @wraps(method)
    async def call_async(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        keys, args = keys_in(args, kwargs)
        with _Failing(keys):
            return await method(self, *args, **kwargs)

    @wraps(method)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        keys, args = keys_in(args, kwargs)
        with _Failing(keys):
            result = method(self, *args, **kwargs)
        return _finish(result, keys) if inspect.iscoroutine(result) else result  # An outbox of `Client` returns one.

    return cast("Method", call_async if inspect.iscoroutinefunction(method) else call)


def listed(keys: Any) -> Any:
    """Return `keys` as a list. Return a single key, or anything else that the call will refuse, as it is."""
    return list(keys) if isinstance(keys, Iterable) and not isinstance(keys, str | bytes) else keys


async def _finish(write: Awaitable[Any], keys: Any) -> Any:
    with _Failing(keys):
        return await write


class _Failing:
    """A block whose error fails all `keys`, unless the error names its failed keys itself."""

    __slots__ = ("_keys",)

    def __init__(self, keys: Any) -> None:
        self._keys = keys

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if not isinstance(error, QuorumCacheError):
            return
        if error.failed and not is_deferred(error):  # After an error of deferred writes, the call was not made.
            return
        keys = self._keys if isinstance(self._keys, list | tuple | Mapping) else ()
        # No variable may hold the raised error. Its traceback would form a cycle, which keeps the call's values.
        raise _naming(keys, error).with_traceback(trace) from error.__cause__


def _naming(keys: Iterable[Any], error: QuorumCacheError) -> QuorumCacheError:
    """Return a copy of `error` that also fails `keys`. Other calls may have got the same error."""
    own = copy_of(error)
    vars(own)["failed"] = {key: error for key in keys if _is_hashable(key)} | dict(error.failed)
    return own


def _is_hashable(key: object) -> bool:
    try:
        hash(key)
    except TypeError:
        return False
    return True
