"""Opens a session: both sides agree on keys, the node proves its identity, and the client may prove its own.

1. The client sends a Hello with a fresh X25519 key.
2. The node answers with a Welcome that has a fresh key too. Its ed25519 signature covers both messages and the node's
   TLS certificate.
3. A client that has a key sends a Proof: its own signature over the same data.

So nobody else can answer in the node's name, and no message can be replayed in another session or relayed over another
connection. Without TLS, both sides derive one key for each direction from the shared secret. These keys authenticate
the frames (wire/frame.py), but they encrypt nothing: only TLS keeps a session secret.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import Annotated, Final

import msgspec
from msgspec import Meta
from nacl.bindings import crypto_scalarmult, crypto_scalarmult_base
from nacl.exceptions import CryptoError

from quorumcache.wire.codec import Unreadable
from quorumcache.wire.frame import Opener, Sealer
from quorumcache.wire.keys import verify

HANDSHAKE_BYTES_MAX: Final = 4096
_SESSION_TAG: Final = b"quorumcache session 2\x00"
_CLIENT_TAG: Final = b"quorumcache client 1\x00"
_Key = Annotated[bytes, Meta(min_length=32, max_length=32)]

# Codes that say why a node refuses a session.
OTHER_CLUSTER: Final = 1
OTHER_CONFIGURATION: Final = 2
OTHER_KEY: Final = 3
TOO_MANY: Final = 4
BAD_HELLO: Final = 5
UNKNOWN_CLIENT: Final = 6
OTHER_VERSION: Final = 7


class Hello(msgspec.Struct, array_like=True, tag=1, frozen=True, forbid_unknown_fields=True):
    """The client's first message."""

    cluster_id: Annotated[str, Meta(max_length=64)]
    #: Digest of the configuration that the client works under.
    configuration: _Key
    #: Public key of the node that the client expects.
    node: _Key
    #: The client's fresh X25519 key.
    ephemeral: _Key
    #: True if the client offers to compress large frames.
    compress: bool = False
    #: Public key that the client will prove, or empty if it has none.
    client: Annotated[bytes, Meta(max_length=32)] = b""


class Welcome(msgspec.Struct, array_like=True, tag=2, frozen=True, forbid_unknown_fields=True):
    """The node's answer to a Hello."""

    #: The node's fresh X25519 key.
    ephemeral: _Key
    #: The node's clock, in microseconds since 1970.
    clock_us: Annotated[int, Meta(ge=0, le=1 << 62)]
    #: The client may have at most this many bytes of unanswered requests.
    credit_bytes: Annotated[int, Meta(ge=1 << 16, le=1 << 30)]
    #: True if both sides may compress large frames.
    compress: bool
    #: Covers the Hello, this message without its signature, and the binding (see `Opening`).
    signature: Annotated[bytes, Meta(max_length=64)] = b""


class Refused(msgspec.Struct, array_like=True, tag=3, frozen=True, forbid_unknown_fields=True):
    """Says why a node refuses a session. It is not signed: show it to people, but do not let a program rely on it."""

    code: int
    detail: Annotated[str, Meta(max_length=400)]


class Proof(msgspec.Struct, array_like=True, tag=4, frozen=True, forbid_unknown_fields=True):
    """The next message of a client that has a key. It signs the same data as the node."""

    signature: Annotated[bytes, Meta(min_length=64, max_length=64)]


_encode: Final = msgspec.msgpack.Encoder().encode
_hello: Final = msgspec.msgpack.Decoder(Hello)
_answer: Final = msgspec.msgpack.Decoder(Welcome | Refused)
_proof: Final = msgspec.msgpack.Decoder(Proof)


class WrongKey(Exception):
    """The other side did not prove the expected key."""


class Channel:
    """Seals and opens the frames of one session, for one of its two sides.

    `claim` is the data that the client signs to prove its key. On the node's side, `client` is that key once it is
    proven, and empty otherwise. Frames have no `tags` over TLS, because TLS already authenticates them.
    """

    __slots__ = ("claim", "client", "compress", "opener", "sealer")

    def __init__(self, send_key: bytes, receive_key: bytes, compress: bool, claim: bytes, *, tags: bool) -> None:
        self.compress = compress
        self.claim = claim
        self.client = b""
        self.sealer = Sealer(send_key if tags else None, compress=compress)
        self.opener = Opener(receive_key if tags else None, compress=compress)


class Opening:
    """The client's side of the handshake: send `hello`, and give the node's answer to `finish`.

    A client that has a key then sends the result of `proof`. `node` is the public key of the expected node. `secret` is
    32 random bytes that are used only once. `client` is the public key that the client will prove, or empty. `binding`
    is the hash of the node's TLS certificate, or empty without TLS. Both sides have to use the same one.
    """

    def __init__(
        self,
        cluster_id: str,
        configuration: bytes,
        node: bytes,
        secret: bytes,
        *,
        compress: bool = False,
        client: bytes = b"",
        binding: bytes = b"",
    ) -> None:
        self._node = node
        self._secret = secret
        self._binding = binding
        ephemeral = crypto_scalarmult_base(secret)
        self.hello: bytes = _encode(Hello(cluster_id, configuration, node, ephemeral, compress, client))

    def finish(self, data: bytes) -> tuple[Channel, Welcome] | Refused:
        """Return the session's channel and the node's Welcome, or the node's refusal.

        Raises Unreadable if `data` is neither, and WrongKey if the node did not prove its key.
        """
        answer = _decode(_answer, data)
        if isinstance(answer, Refused):
            return answer
        transcript = _transcript(self.hello, answer, self._binding)
        if not verify(self._node, _SESSION_TAG + transcript, answer.signature):
            raise WrongKey
        to_node, to_client = _keys(self._secret, answer.ephemeral, transcript)
        claim = _CLIENT_TAG + transcript
        return Channel(to_node, to_client, answer.compress, claim, tags=not self._binding), answer


def proof(channel: Channel, sign: Callable[[bytes], bytes]) -> bytes:
    """Return the message with which a client proves the key that it named in its Hello."""
    return _encode(Proof(sign(channel.claim)))


def check_proof(data: bytes, hello: Hello, channel: Channel) -> None:
    """Verify the client's Proof, and set `channel.client` to the proven key.

    Raises Unreadable if `data` is not a Proof, and WrongKey if it does not prove the key that the Hello named.
    """
    if not verify(hello.client, channel.claim, _decode(_proof, data).signature):
        raise WrongKey
    channel.client = hello.client


def read_hello(data: bytes) -> Hello:
    """Return the client's first message. Raises Unreadable if `data` is not a Hello."""
    hello = _decode(_hello, data)
    if len(hello.client) not in (0, 32):
        raise Unreadable(f"a client's key of {len(hello.client)} bytes")
    return hello


def welcome(
    hello_data: bytes,
    hello: Hello,
    sign: Callable[[bytes], bytes],
    secret: bytes,
    *,
    clock_us: int,
    credit_bytes: int,
    compress: bool,
    binding: bytes = b"",
) -> tuple[Channel, bytes]:
    """Return the node's side of the session, and the Welcome to send.

    `secret` is 32 random bytes that are used only once. `binding` is the same as in `Opening`.
    """
    unsigned = Welcome(crypto_scalarmult_base(secret), clock_us, credit_bytes, compress and hello.compress)
    transcript = _transcript(hello_data, unsigned, binding)
    signed = msgspec.structs.replace(unsigned, signature=sign(_SESSION_TAG + transcript))
    to_node, to_client = _keys(secret, hello.ephemeral, transcript)
    claim = _CLIENT_TAG + transcript
    return Channel(to_client, to_node, unsigned.compress, claim, tags=not binding), _encode(signed)


def refusal(code: int, detail: str) -> bytes:
    """Return the message that refuses a session. `code` is one of the constants above."""
    return _encode(Refused(code, detail[:400]))


def _transcript(hello: bytes, answer: Welcome, binding: bytes) -> bytes:
    unsigned = _encode(msgspec.structs.replace(answer, signature=b""))
    lengths = len(hello).to_bytes(4, "big") + len(binding).to_bytes(4, "big")
    return blake2b(lengths + hello + binding + unsigned, digest_size=32).digest()


def _keys(secret: bytes, ephemeral: bytes, transcript: bytes) -> tuple[bytes, bytes]:
    try:
        shared = crypto_scalarmult(secret, ephemeral)
    except CryptoError:
        raise Unreadable("a peer's session key is not a point that can be used") from None
    return (
        blake2b(b"to node" + transcript, key=shared, digest_size=32).digest(),
        blake2b(b"to client" + transcript, key=shared, digest_size=32).digest(),
    )


def _decode[T](decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T:
    if len(data) > HANDSHAKE_BYTES_MAX:
        raise Unreadable("an opening message that is too long")
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"not an opening message: {error}") from None
