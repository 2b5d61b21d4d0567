"""Cheap signatures for tests of configurations and seals."""

from hashlib import blake2b

from quorumcache.core.config import Configuration, SignedConfiguration


def mac(admin: bytes, message: bytes) -> bytes:
    """Return a stand-in for a signature, which is enough for these rules."""
    return blake2b(message, key=admin, digest_size=64).digest()


def verify(admin: bytes, message: bytes, signature: bytes) -> bool:
    return mac(admin, message) == signature


def signed(config: Configuration, *admins: bytes) -> SignedConfiguration:
    unsigned = SignedConfiguration(config)
    return SignedConfiguration(config, tuple((x, mac(x, unsigned.signed_message)) for x in admins))
