"""Exit codes and error messages. A message says what happened and what to do next.

docs/reference/limits.md lists the exit codes of all commands.
"""

from typing import Final

from quorumcache import errors
from quorumcache.cli.output import say

EXIT_OK: Final = 0
EXIT_NOT_FOUND: Final = 1
EXIT_MISUSE: Final = 2
EXIT_UNAVAILABLE: Final = 3
EXIT_UNKNOWN: Final = 4
EXIT_DENIED: Final = 5
EXIT_PEER: Final = 6
EXIT_INVALID: Final = 7
EXIT_OTHER: Final = 8
EXIT_INTERRUPTED: Final = 130
#: As a shell reports SIGPIPE.
EXIT_CLOSED_PIPE: Final = 141

EPILOG: Final = (
    "Exit codes: 0 done, 1 no such key, 2 misuse (change the call), 3 unavailable (nothing happened: try again), "
    "4 outcome unknown (retry only a harmless write), 5 permission denied, 6 a node misbehaved, "
    "7 an invalid proof or backup, 8 another error."
)


class CannotListen(errors.Unavailable):
    """A service cannot listen on its address. The same command may work later, for example after a boot."""


class Unfinished(errors.Unavailable):
    """A command may have done a part of its work. Repeating it is safe, and completes the work."""


# The first row with a matching class counts: class, exit code, headline, what to do next.
_TABLE: Final[tuple[tuple[type[errors.QuorumCacheError], int, str, str], ...]] = (
    (
        errors.InvalidProof,
        EXIT_INVALID,
        "Not valid",
        "Do not rely on the file's content. Get it again from its source.",
    ),
    (errors.Misuse, EXIT_MISUSE, "Error", ""),
    (
        errors.PermissionDenied,
        EXIT_DENIED,
        "Permission denied",
        "Ask an administrator for the right, or use another key.",
    ),
    (Unfinished, EXIT_UNAVAILABLE, "Unfinished", ""),
    (CannotListen, EXIT_UNAVAILABLE, "Error", ""),
    (
        errors.ConfigurationMismatch,
        EXIT_UNAVAILABLE,
        "Another configuration",
        "Nothing happened. Get the cluster's current cluster.toml and try again.",
    ),
    (
        errors.Unavailable,
        EXIT_UNAVAILABLE,
        "Unavailable",
        "Nothing happened, so it is safe to try again. Which nodes answer? quorumcache status",
    ),
    (
        errors.OutcomeUnknown,
        EXIT_UNKNOWN,
        "Outcome unknown",
        "The write may take effect, even after a read has missed it. Retry it only if writing twice does no harm.",
    ),
    (
        errors.PeerMisbehaved,
        EXIT_PEER,
        "A node misbehaved",
        "Check the node's address and key, and inform its operator.",
    ),
    (errors.QuorumCacheError, EXIT_OTHER, "Error", ""),
)


def code_of(error: errors.QuorumCacheError) -> int:
    """Return the exit code for an error."""
    return next(code for kind, code, _, _ in _TABLE if isinstance(error, kind))


def report(error: errors.QuorumCacheError) -> int:
    """Print an error to standard error, and return its exit code."""
    _, code, headline, next_ = next(row for row in _TABLE if isinstance(error, row[0]))
    node = f" ({error.node})" if isinstance(error, errors.PeerMisbehaved) else ""
    say(f"{headline}{node}: ", fg="red", bold=True, nl=False, err=True)
    say(str(error), err=True)
    if next_:
        say(next_, dim=True, err=True)
    return code
