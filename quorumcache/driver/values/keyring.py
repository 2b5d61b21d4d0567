"""Reads a client's secrets: the writer's key and the data keys.

Each file is read only once. Later the file may be gone, or its descriptor's number may belong to another file.
"""

import os
from collections.abc import Callable
from pathlib import Path

from quorumcache.errors import KeyFileError, Misuse
from quorumcache.files.data_keys import DataKeys, read_data_keys
from quorumcache.files.key_files import read_key_file
from quorumcache.wire.keys import SigningKey

#: The source of data keys: a file, the keys, or a function of the namespace's name that gives either.
DataKeysSource = DataKeys | str | os.PathLike[str] | Callable[[str], "DataKeys | str | os.PathLike[str]"]


class Keyring:
    """The data keys of a client, for any namespace."""

    __slots__ = ("_read", "_source")
    #: Whether the program has named the keys, and so expects its values to be encrypted.
    is_given = True

    def __init__(self, source: DataKeysSource) -> None:
        """Read a file at once. A function is called later, for each namespace. Raises as `__call__` does."""
        self._source = source
        self._read: dict[str, DataKeys] = {}  # By file name.
        if not callable(source):
            self("")

    def __call__(self, namespace: str) -> DataKeys:
        """Return the data keys of `namespace`. Raises KeyFileError, and Misuse if the source has a wrong type."""
        given = self._source(namespace) if callable(self._source) else self._source
        if isinstance(given, DataKeys):
            return given
        if not isinstance(given, str | os.PathLike):
            raise Misuse(f"data keys of type {type(given).__name__}: give a file, DataKeys or a function")
        name = os.fspath(given)
        keys = self._read.get(name)
        problem = ""
        if keys is None:
            try:
                keys = self._read[name] = read_data_keys(Path(name))
            except KeyFileError as error:
                problem = str(error)
        del given, name  # Keep them out of tracebacks: a caller may give the keys instead of their path.
        if keys is None:
            raise KeyFileError(problem)
        return keys


def secrets_of(
    key: str | os.PathLike[str] | SigningKey | None, data_keys: DataKeysSource | None
) -> tuple[SigningKey | None, Keyring | None, str]:
    """Return the writer's key, the keyring, and the message of a KeyFileError or an empty string.

    The caller raises that error after it has deleted its arguments, so that no traceback shows a secret. Raises Misuse
    for a wrong type.
    """
    try:
        return (
            key if key is None or isinstance(key, SigningKey) else read_key_file(Path(key), role="writer"),
            data_keys if data_keys is None or isinstance(data_keys, Keyring) else Keyring(data_keys),
            "",
        )
    except KeyFileError as error:
        return None, None, str(error)
