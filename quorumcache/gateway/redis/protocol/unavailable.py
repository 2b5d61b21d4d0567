"""The reply to a command that had no effect, because the cluster was unavailable.

Inside the gateway, its first word is UNAVAILABLE. No Redis library knows that word, so a connection puts Redis's word
LOADING before it. redis-py then sends the whole pipeline again. So the connection does that only if no command of the
pipeline can take effect.
"""

from typing import Any, Final

from quorumcache.redis_store.errors import ErrorReply

DISCARDED: Final = "EXECABORT Transaction discarded because of: "
_BEGINNINGS: Final = ("UNAVAILABLE ", f"{DISCARDED}UNAVAILABLE ")


class ScriptResult(ErrorReply):
    """An error that a script has returned. The script's writes take effect, whatever the text says."""


def is_unavailable(reply: Any) -> bool:
    """Return whether `reply` says that its command had no effect, and may work later."""
    return type(reply) is ErrorReply and str(reply).startswith(_BEGINNINGS)


def has_unavailable(replies: list[Any]) -> bool:
    """Return whether `is_unavailable` holds for one of `replies`. This is quick if there are no errors."""
    return ErrorReply in map(type, replies) and any(map(is_unavailable, replies))


def with_loading(replies: list[Any]) -> list[Any]:
    """Return `replies` with LOADING before each UNAVAILABLE. Errors inside a reply stay, because its EXEC has run."""
    return [
        ErrorReply(f"LOADING {str(each).removeprefix(DISCARDED)}") if is_unavailable(each) else each for each in replies
    ]
