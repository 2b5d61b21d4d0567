"""Counts and names the keys that a transfer could not handle."""

from collections import Counter
from collections.abc import Callable
from typing import Final

_NAME_BYTES_SHOWN: Final = 200
_LINES_PER_TOPIC: Final = 100


class TransferReport:
    """`say` prints a line that stays, and `show` the present state. With `names_all`, no key goes unnamed."""

    def __init__(self, say: Callable[[str], None], show: Callable[[str], None], *, names_all: bool = False) -> None:
        self.say = say
        self.show = show
        self.counts = Counter[str]()
        self._names_all = names_all

    def key(self, topic: str, database: int, key: bytes, reason: str = "") -> None:
        """Count a key under `topic`, and name it unless many came before it."""
        self.note(topic, f"database {database}, key {quoted(key)}", reason)

    def note(self, topic: str, subject: str, reason: str = "") -> None:
        """Do the same as `key` for anything else."""
        self.counts[topic] += 1
        if self._names_all or self.counts[topic] <= _LINES_PER_TOPIC:
            reason = reason if reason.isprintable() else repr(reason)  # A server's error may quote a key.
            self.say(f"{topic}: {subject}{reason and ': '}{reason}")
        elif self.counts[topic] == _LINES_PER_TOPIC + 1:
            self.say(f"{topic}: more keys, which are only counted")


def quoted(name: bytes) -> str:
    """Return a name in quotes, in the form that redis-cli reads. A long name is cut off."""
    letters = (chr(byte) if 32 <= byte < 127 and byte not in b'"\\' else f"\\x{byte:02x}" for byte in name)
    return f'"{"".join(letters)}"' if len(name) <= _NAME_BYTES_SHOWN else f"{quoted(name[:_NAME_BYTES_SHOWN])}..."
