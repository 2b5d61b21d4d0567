"""Shows the commands of a gateway's clients: to MONITOR as they arrive, and in the SLOWLOG if they took long."""

import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

_LOGGED_WORDS_MAX: Final = 32
_LOGGED_BYTES_MAX: Final = 128
_MONITORED_BYTES_MAX: Final = 1 << 20
_MONITOR_ESCAPES: Final = {byte: f"\\x{byte:02x}" for byte in range(256) if not 32 <= byte < 127} | {
    ord(plain): "\\" + letter for plain, letter in zip('\\"\n\r\t\a\b', '\\"nrtab', strict=True)
}
#: Commands that may have a password -> how many of their first words may be shown.
_PUBLIC_WORDS: Final = {b"auth": 1, b"hello": 2, b"acl": 2, b"config": 3}


class Activity:
    """The monitors and the slow log of one gateway."""

    def __init__(self) -> None:
        #: Session id -> the function that sends it a line.
        self.monitors: dict[int, Callable[[str], None]] = {}
        #: A negative limit turns the slow log off.
        self.slower_than_us = 10_000
        #: The replies of SLOWLOG GET, the newest last.
        self.slow_log: deque[list[Any]] = deque(maxlen=128)
        self._logged_count = 0

    def show(self, database: int, source: str, words: list[bytes]) -> None:
        """Send a command to the monitors."""
        if self.monitors:
            shown = (_cut(word, _MONITORED_BYTES_MAX).decode("latin-1") for word in _redacted(words))
            text = " ".join(f'"{word.translate(_MONITOR_ESCAPES)}"' for word in shown)
            for send in list(self.monitors.values()):
                send(f"{time.time():.6f} [{database} {source}] {text}")

    def log_slow(self, words: list[bytes], took_us: int, address: str, client_name: bytes) -> None:
        """Add a command to the slow log."""
        kept = _redacted(words[:_LOGGED_WORDS_MAX])
        if len(words) > _LOGGED_WORDS_MAX:
            kept[-1] = b"... (%d more arguments)" % (len(words) - _LOGGED_WORDS_MAX + 1)
        kept = [_cut(word, _LOGGED_BYTES_MAX) for word in kept]
        self.slow_log.append([self._logged_count, int(time.time()), took_us, kept, address.encode(), client_name])
        self._logged_count += 1


def _cut(word: bytes, bytes_max: int) -> bytes:
    return word if len(word) <= bytes_max else b"%b... (%d more bytes)" % (word[:bytes_max], len(word) - bytes_max)


def _redacted(words: list[bytes]) -> list[bytes]:
    public = _PUBLIC_WORDS.get(words[0].lower())
    return words if public is None else words[:public] + [b"(redacted)"] * (len(words) - public)
