"""Lets the same actions use `Client` and `SyncClient`. In a thread, `await` only unwraps the result of a call."""

import inspect
from collections.abc import AsyncIterator, Callable, Generator
from functools import partial
from typing import Any, Final

from sim.product.world.blocking import finish

#: These methods call their function in the caller's thread.
_WITH_FUNCTION: Final = ("get_or_set", "cached", "transact")


class AsAsync:
    """A blocking object or a result, with the interface of its asynchronous twin."""

    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        if not hasattr(self._target, name):
            return getattr(self._target._twin, name)
        member = getattr(self._target, name)
        return partial(_call, member, name) if callable(member) and name != "key_of" else member

    def __call__(self, *arguments: Any) -> AsAsync:
        return AsAsync(self._target(*arguments))

    def __await__(self) -> Generator[Any, None, Any]:
        yield from ()
        return self._target

    async def __aenter__(self) -> AsAsync:
        return AsAsync(self._target.__enter__())

    async def __aexit__(self, *ending: Any) -> Any:
        return self._target.__exit__(*ending)

    async def __aiter__(self) -> AsyncIterator[Any]:
        for each in self._target:
            yield each


def _call(method: Callable[..., Any], name: str, /, *arguments: Any, **options: Any) -> AsAsync:
    return AsAsync(method(*(map(_blocking, arguments) if name in _WITH_FUNCTION else arguments), **options))


def _blocking(argument: Any) -> Any:
    def call(*given: Any) -> Any:
        return finish(argument(*(each if isinstance(each, str) else AsAsync(each) for each in given)))

    if not inspect.iscoroutinefunction(argument):
        return argument
    call.__signature__ = inspect.signature(argument)  # type: ignore[attr-defined]
    return call
