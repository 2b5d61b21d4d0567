"""Keys for the simulator: real ed25519 keys, or fast fake ones that nobody can forge.

In both suites, only the owner of a key object can sign with the key. A fake signature is a keyed hash that a ledger
computes. Both suites have the same public keys, so a run takes the same course with either.
"""

from functools import lru_cache
from hashlib import blake2b
from typing import Final, Protocol

from quorumcache.wire.keys import SigningKey
from quorumcache.wire.keys import verify as verify_real

SUITES: Final = ("fake", "real")


class Key(Protocol):
    """A secret key. `public` has 32 bytes, a signature has 64."""

    public: bytes

    def sign(self, message: bytes) -> bytes:
        """Return the signature over `message`."""


@lru_cache(maxsize=4096)
def _real_key(name: str) -> SigningKey:
    return SigningKey(blake2b(b"simulated key " + name.encode(), digest_size=32).digest())


class Ledger:
    """Makes and verifies the fake signatures of one run. It stores none of them, so its memory does not grow."""

    _secret: Final = b"known to ledgers alone"

    def enter(self, public: bytes, message: bytes) -> bytes:
        """Return the signature of the key `public` over `message`. Only key objects may call this."""
        return blake2b(message, key=public + self._secret, digest_size=64).digest()

    def verify(self, public: bytes, message: bytes, signature: bytes) -> bool:
        """Return whether the key `public` made this signature over `message`."""
        return len(public) == 32 and self.enter(public, message) == signature


class FakeKey:
    """A fake key. The ledger computes its signatures."""

    __slots__ = ("_ledger", "public")

    def __init__(self, public: bytes, ledger: Ledger) -> None:
        self.public = public
        self._ledger = ledger

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte signature over `message`."""
        return self._ledger.enter(self.public, message)


class Suite:
    """The keys of one run, by name. A name gives the same public key in both suites."""

    def __init__(self, kind: str) -> None:
        if kind not in SUITES:
            raise ValueError(f"there is no crypto suite {kind!r}; choose from {', '.join(SUITES)}")
        self.kind = kind
        self._ledger = Ledger()
        self.verify = self._ledger.verify if kind == "fake" else verify_real

    def key(self, name: str) -> Key:
        """Return the key called `name`."""
        real = _real_key(name)
        return FakeKey(real.public, self._ledger) if self.kind == "fake" else real
