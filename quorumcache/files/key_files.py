"""Reads and writes the files with secret keys. No secret ever appears in an error."""

import os
from functools import partial
from pathlib import Path
from typing import Final

from quorumcache.errors import KeyFileError
from quorumcache.files.paths import expanded_path
from quorumcache.files.secret_file import SECRET_BYTES_MAX, create_secret_file, lines_of, read_secret, remedy_for
from quorumcache.files.text_file import NotText
from quorumcache.wire.keys import SigningKey

KEY_ROLES: Final = ("admin", "node", "writer")

_KEY_FILE_FORMAT: Final = "quorumcache key file 1"
#: A new key could sign nothing, because the configuration does not name it.
_ADMIN_HINT: Final = "Name the file with an administrator's key. quorumcache init has written one to keys/admin.key"


def write_key_file(path: str | os.PathLike[str], key: SigningKey, *, role: str) -> None:
    """Create a key file that only its owner may read (mode 0600).

    `role` is one of KEY_ROLES. `read_key_file` can check it. Raises KeyFileError if the file exists or cannot be
    written. No incomplete file stays behind.
    """
    path = expanded_path(path)
    if role not in KEY_ROLES:
        raise KeyFileError(f"{path}: the role {role[:40]!r} is unknown; use one of {', '.join(KEY_ROLES)}")
    create_secret_file(
        path, f"{_KEY_FILE_FORMAT}\nrole: {role}\npublic: {key.public.hex()}\nsecret: {key.seed.hex()}\n"
    )


def read_key_file(path: str | os.PathLike[str], *, role: str | None = None) -> SigningKey:
    """Return the key in a file that `write_key_file` made. With `role`, the file has to be for that role.

    Raises KeyFileError, which names the file and says what to do. Reasons are a missing or damaged file, one that is no
    regular file, another role, and on POSIX a file that other users can access.
    """
    file = expanded_path(path)
    hint = _ADMIN_HINT if role == "admin" else "Make a key with: quorumcache keygen"
    key, problem = read_secret(file, partial(key_from, file, role=role), hint=hint)
    if key is None:
        del path, file  # A user may have given the key itself as the path. Keep it out of the traceback.
        raise KeyFileError(problem)
    return key


def key_from(path: Path, content: bytes, *, role: str | None = None) -> SigningKey:
    """Return the key in the content of a key file. `path` is only used in errors. Raises KeyFileError."""
    fields = _fields(path, content)
    if role is not None and fields["role"] != role:
        raise KeyFileError(
            f"{path}: is a key file for the role {fields['role']}, and one for the role {role} is needed. "
            "Name another file."
        )
    key = SigningKey(bytes.fromhex(fields["secret"]))
    if key.public.hex() != fields["public"]:
        raise _corrupt(path, "its public key does not belong to its secret key")
    return key


def _fields(path: Path, content: bytes) -> dict[str, str]:
    """Return the three fields of a key file, after checking their form. Errors never show the content."""
    if len(content) > SECRET_BYTES_MAX:
        raise _corrupt(path, f"it is longer than {SECRET_BYTES_MAX} bytes")
    try:
        lines = lines_of(content)
    except NotText as problem:
        raise _corrupt(path, str(problem)) from None
    if not lines or lines[0] != _KEY_FILE_FORMAT:
        raise _corrupt(path, f"its first line is not {_KEY_FILE_FORMAT!r}")
    fields = {}
    for name, line in zip(("role", "public", "secret"), [*lines[1:4], "", "", ""], strict=False):
        found, _, value = line.partition(":")
        value = value.strip().lower()
        if found.rstrip() != name:
            raise _corrupt(path, f"the line '{name}: ' is missing or out of place")
        if name == "role" and value not in KEY_ROLES:
            raise _corrupt(path, f"its role is not one of {', '.join(KEY_ROLES)}")
        if name != "role" and (len(value) != 64 or set(value) - set("0123456789abcdef")):
            raise _corrupt(path, f"the line '{name}: ' does not hold 64 hex digits")
        fields[name] = value
    if len(lines) > 4:
        raise _corrupt(path, "there is more in it than a key")
    return fields


def _corrupt(path: Path, problem: str) -> KeyFileError:
    remedy = remedy_for(path, "Restore a copy, or make a new key.")
    return KeyFileError(f"{path}: is not a usable key file: {problem}. {remedy}")
