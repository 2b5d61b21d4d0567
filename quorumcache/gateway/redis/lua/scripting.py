"""Keeps and runs Lua scripts for EVAL, within limits and without access to this machine (docs/redis-scripts.md)."""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import sha1
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from quorumcache.client.redis_data.errors import Fault
from quorumcache.gateway.redis.lua.values import seen_by_script, string_of, word_of

#: The processor time of a script with its commands. All clients wait, because the gateway has only one thread.
SECONDS_MAX: Final = 2.0
SCRIPT_BYTES_MAX: Final = 256 << 10
SCRIPTS_MAX: Final = 1000
SCRIPTS_BYTES_MAX: Final = 8 << 20
_LOG: Final = logging.getLogger(__name__)

#: Runs a command for a script: takes its words, and returns its reply. It may return or raise a Fault.
Ask = Callable[[list[bytes]], Any]


def sha_of(source: bytes) -> bytes:
    """Return the name by which clients call a script: its SHA-1 in lower-case hex."""
    return sha1(source, usedforsecurity=False).hexdigest().encode()


class Scripts:
    """The scripts that a gateway's clients loaded or ran.

    If there are too many, the least recently used are dropped. The processes of one gateway share their scripts as
    files in `directory`, because a client may load a script on one connection and call it on another.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self._directory = directory
        self._sources: OrderedDict[bytes, bytes] = OrderedDict()
        self._bytes = 0

    def load(self, source: bytes) -> bytes:
        """Keep a script and return its SHA-1. Raises Fault if it is too long or does not compile."""
        if len(source) > SCRIPT_BYTES_MAX:
            raise Fault(f"ERR a script has at most {SCRIPT_BYTES_MAX} bytes here, not {len(source)}")
        sha = sha_of(source)
        if sha not in self._sources:
            _interpreter().bytecode_of(source)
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
            raise Fault("NOSCRIPT No matching script. Please use EVAL.")
        self._sources.move_to_end(sha.lower())
        return self._sources[sha.lower()]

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


def run(source: bytes, keys: Sequence[bytes], argv: Sequence[bytes], ask: Ask) -> Any:
    """Run a script and return its result as a reply, which may be a Fault. `ask` runs its commands.

    Raises Fault if the script fails, or needs too much time or memory. Any other exception of `ask` ends the script,
    even inside `pcall`, and is raised again here.
    """

    def asked(*words: Any) -> list[Any]:
        try:
            return [seen_by_script(ask([word_of(word) for word in words]))]
        except Fault as fault:
            return [seen_by_script(fault)]

    module = _interpreter()
    interpreter = module.Interpreter({b"ask": asked, b"sha1hex": lambda text=None, *_: [sha_of(string_of(text))]})
    try:
        return interpreter.run(source, keys, argv, SECONDS_MAX)
    except module.ScriptFailed as failure:
        text, line = failure.args
        raise Fault(f"{text} script: {sha_of(source).decode()}, on @user_script:{line}.") from None


def _interpreter() -> ModuleType:
    """Import the interpreter, whose packages are optional. Raises Fault if they are missing."""
    try:
        from quorumcache.gateway.redis.lua import interpreter
    except ImportError as error:
        raise Fault(
            f"ERR scripts need {error.name}: run pip install 'quorumcache[scripts]' on the gateway's machine"
        ) from None
    return interpreter
