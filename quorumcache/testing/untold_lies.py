"""The warning about a lie that had no effect."""

import warnings
from typing import Final

_NEEDS: Final = {"stale": "a read of a key that was written twice"}


class NoLieWarning(UserWarning):
    """A node was to lie, but got no request that its lie applies to."""


def _advice_on(lie: str) -> str:
    need = f"{lie!r} needs {_NEEDS[lie]}" if lie in _NEEDS else "`quorumcache sim lies` says what each lie changes"
    return f"Choose another lie, or add calls that it applies to: {need}"


def warn_if_no_lie(node: int, behaviour: str, told: int) -> None:
    """Give a `NoLieWarning` if `told` is 0."""
    if not told:
        warnings.warn(
            f"node {node} had the behaviour {behaviour!r} but told no lie, so this test proves nothing about liars. "
            + _advice_on(behaviour),
            NoLieWarning,
            stacklevel=3,
        )


def warn_of_untold(node: int, lie: str) -> None:
    """Give a `NoLieWarning` about one fault of a timeline, a description or `inject`.

    If warnings are errors, it is only shown, because a correct program may inject a lie that no call meets.
    """
    try:
        warnings.warn(f"n{node} never told the lie {lie!r}. {_advice_on(lie)}", NoLieWarning, stacklevel=3)
    except NoLieWarning as warning:
        warnings.showwarning(warning, NoLieWarning, "quorumcache", 0)
