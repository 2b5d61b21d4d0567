"""The address of a Redis server, and how to log in there. No message shows a password."""

import re
import ssl
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, unquote, unquote_to_bytes, urlsplit

from quorumcache.errors import Misuse

_TLS_SCHEMES: Final = ("rediss", "valkeys")
_URL_FORM: Final = (
    "the address is not like redis://HOST:PORT, rediss://USER@HOST:PORT/DATABASE or unix:///PATH. "
    "In a user's name or password, write / as %2F, ? as %3F and # as %23"
)


@dataclass(frozen=True)
class Address:
    """A host and port, or the path of a Unix socket in `host` if `port` is None."""

    host: str
    port: int | None = None
    user: bytes = b""
    password: bytes = field(default=b"", repr=False)
    tls: ssl.SSLContext | None = None
    #: The database that a URL names.
    database: int | None = None
    #: The name that the certificate must have, if that is not `host`.
    tls_name: str | None = None
    #: A replica in a Redis Cluster answers reads only after READONLY.
    is_cluster_replica: bool = False

    def __str__(self) -> str:
        return self.host if self.port is None else f"{self.host}:{self.port}"


def parse_url(url: str) -> Address:
    """Return the address in a URL. Raises Misuse."""
    try:
        parts = urlsplit(url.strip())
        port, options = parts.port, dict(parse_qsl(parts.query, keep_blank_values=True))
    except ValueError:
        raise Misuse(_URL_FORM) from None
    is_unix = parts.scheme == "unix"
    database = options.pop("db", "" if is_unix else parts.path.strip("/"))
    if is_unix:
        host = "" if parts.hostname else unquote(parts.path)
    else:
        host = parts.hostname or "" if parts.scheme in ("redis", "valkey", *_TLS_SCHEMES) else ""
    if not host or parts.fragment or not re.fullmatch(r"[0-9]{0,5}", database):
        raise Misuse(_URL_FORM)
    if options:
        raise Misuse("the address has options after ?, and only db=NUMBER is known. See quorumcache import --help")
    return Address(
        host,
        None if is_unix else 6379 if port is None else port,
        unquote_to_bytes(parts.username or ""),
        unquote_to_bytes(parts.password or ""),
        ssl.create_default_context() if parts.scheme in _TLS_SCHEMES else None,
        int(database) if database else None,
    )
