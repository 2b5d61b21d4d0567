"""Keeps the Lua scripts of a gateway by their SHA-1, for EVALSHA (docs/reference/redis-gateway.md)."""

import logging
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from quorumcache.gateway.redis.lua.runner import sha_of
from quorumcache.gateway.redis.lua.shebang import flags_of
from quorumcache.redis_store.errors import ErrorReply

SCRIPT_BYTES_MAX: Final = 256 << 10
SCRIPTS_MAX: Final = 1000
SCRIPTS_BYTES_MAX: Final = 8 << 20
_LOG: Final = logging.getLogger(__name__)


def check_size(source: bytes) -> None:
    """Raise ErrorReply if a script or a library is too long."""
    if len(source) > SCRIPT_BYTES_MAX:
        raise ErrorReply(f"ERR a script has at most {SCRIPT_BYTES_MAX} bytes here, not {len(source)}")


class Scripts:
    """The scripts that a gateway's clients loaded or ran. `check` raises ErrorReply for a script that is not valid Lua.

    If there are too many, the least recently used are dropped. The processes of one gateway share their scripts as
    files in `directory`, because a client may load a script on one connection and call it on another.
    """

    def __init__(self, check: Callable[[bytes], None], directory: Path | None = None) -> None:
        self._check = check
        self._directory = directory
        self._sources: OrderedDict[bytes, bytes] = OrderedDict()
        self._bytes = 0

    def load(self, source: bytes) -> bytes:
        """Keep a script and return its SHA-1. Raises ErrorReply if it is too long or does not compile."""
        check_size(source)
        sha = sha_of(source)
        if sha not in self._sources:
            flags_of(source)
            self._check(source)
            self._sources[sha] = source
            self._bytes += len(source)
            while len(self._sources) > SCRIPTS_MAX or self._bytes > SCRIPTS_BYTES_MAX:
                oldest, dropped = self._sources.popitem(last=False)
                self._bytes -= len(dropped)
                if self._directory is not None:
                    (self._directory / oldest.decode()).unlink(missing_ok=True)
        self._sources.move_to_end(sha)
        self._share(sha, source)
        return sha

    def get(self, sha: bytes) -> bytes:
        """Return the script with this SHA-1. Raises Redis's NOSCRIPT error if there is none."""
        if sha not in self:
            raise ErrorReply("NOSCRIPT No matching script. Please use EVAL.")
        self._sources.move_to_end(sha.lower())
        return self._sources[sha.lower()]

    def __len__(self) -> int:
        return len(self._sources)

    def __contains__(self, sha: bytes) -> bool:
        sha = sha.lower()
        if sha not in self._sources and self._directory is not None and len(sha) == 40 and sha.isalnum():
            with suppress(FileNotFoundError):
                source = (self._directory / sha.decode()).read_bytes()
                if sha_of(source) == sha:  # Otherwise the file is not complete yet.
                    self.load(source)
        return sha in self._sources

    def clear(self) -> None:
        """Drop all scripts. Other processes keep those that they have used."""
        self._sources.clear()
        self._bytes = 0
        for path in self._directory.glob("*") if self._directory else ():
            path.unlink(missing_ok=True)

    def _share(self, sha: bytes, source: bytes) -> None:
        if self._directory is not None:
            try:
                with suppress(FileExistsError), (self._directory / sha.decode()).open("xb") as file:
                    file.write(source)
            except OSError as problem:
                _LOG.warning("this process no longer shares its scripts, so clients may get NOSCRIPT: %s", problem)
                self._directory = None
