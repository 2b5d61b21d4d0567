"""The default form of the backends' values. It lets no other writer of the cluster run code in the site.

A stored value is a pickle and two tags, which `pickle.loads` ignores. One tag is made with the site's secret key, and
one with its writer's key. Both cover the value's key. Neither the last signer nor the present rights prove who made a
value: `touch` signs another writer's bytes, a gateway signs those of its callers, and values outlast their writer's
rights.
"""

import hashlib
import hmac
import logging
import pickle
from collections.abc import Sequence
from typing import Any, Final

from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.values.serializers import unpickle
from quorumcache.errors import Misuse
from quorumcache.frameworks.plain_pickles import NotPlain, load_plain

Secrets = Sequence[str | bytes]

_DOMAIN: Final = b"quorumcache pickle 1\0"
_TAG_BYTES: Final = 16
FOREIGN_COUNT: Final = "values_foreign"

_log: Final = logging.getLogger("quorumcache.frameworks")


def secrets_of(secret: str | bytes | None, fallbacks: str | bytes | Secrets | None) -> Secrets:
    """Return a site's SECRET_KEY and its SECRET_KEY_FALLBACKS. One text is one secret, and no list of letters."""
    earlier = [fallbacks] if isinstance(fallbacks, str | bytes) else fallbacks or ()
    return [each for each in (secret, *earlier) if each]


def dump(key: bytes, value: Any, secrets: Secrets, operations: Operations) -> bytes:
    """Return the bytes to store under `key`. `secrets` has the site's secret key, and then its earlier ones.

    Raises Misuse if the value needs a tag, and the site has no secret to make one.
    """
    data = pickle.dumps(value, protocol=5)
    writers_secret = _writers_secret(operations)
    if not secrets and not writers_secret:
        _check_plain(data)
    digest = _digest_of(key, data)
    return data + _tag(secrets[0] if secrets else b"", digest) + _tag(writers_secret, digest)


def load(key: bytes, stored: bytes, secrets: Secrets, operations: Operations, default: Any) -> Any:
    """Return the value stored under `key`, or `default` if it has objects that another writer may have made."""
    if _is_tagged(key, stored, secrets, operations):
        return unpickle(stored)
    try:
        return load_plain(stored)
    except NotPlain as problem:
        counts = operations.connection.counts
        counts[FOREIGN_COUNT] = counts.get(FOREIGN_COUNT, 0) + 1
        if counts[FOREIGN_COUNT] == 1:
            _log.warning(
                "a cached value counts as missing, because it has %s and lacks this site's tag. Services that share "
                'objects need one SECRET_KEY, or the option "serializer": "pickle" if they trust every writer. '
                'counts["%s"] has the number of such reads',
                problem,
                FOREIGN_COUNT,
            )
        return default


def _check_plain(data: bytes) -> None:
    try:
        load_plain(data)
    except NotPlain as problem:
        raise Misuse(
            f"the value is not cached, because it has {problem}, and this process has no secret to sign it with: "
            "set SECRET_KEY in the site's settings"
        ) from None


def _is_tagged(key: bytes, stored: bytes, secrets: Secrets, operations: Operations) -> bool:
    digest = _digest_of(key, memoryview(stored)[: -2 * _TAG_BYTES])
    sites_tag = stored[-2 * _TAG_BYTES : -_TAG_BYTES]
    pairs = [(secret, sites_tag) for secret in secrets]
    pairs.append((_writers_secret(operations), stored[-_TAG_BYTES:]))
    return any(secret and hmac.compare_digest(_tag(secret, digest), tag) for secret, tag in pairs)


def _writers_secret(operations: Operations) -> bytes:
    """A worker may have no key. A read-only key is no secret of the site, because many programs share it."""
    key = getattr(operations.engine, "key", None)
    return b"" if key is None or operations.writer is None else bytes(key.seed)


def _digest_of(key: bytes, data: bytes | memoryview) -> bytes:
    """Return what a tag covers. The large part is hashed only once for all secrets."""
    return hashlib.sha256(data).digest() + key


def _tag(secret: str | bytes, digest: bytes) -> bytes:
    if not secret:
        return bytes(_TAG_BYTES)
    material = secret if isinstance(secret, bytes) else str(secret).encode(errors="surrogatepass")
    return hmac.digest(material, _DOMAIN + digest, "sha256")[:_TAG_BYTES]
