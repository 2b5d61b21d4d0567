"""TLS between clients and nodes: the nodes' certificates, and how clients check them.

A node makes its certificate from its ed25519 key when it starts. Before a client sends anything, it compares the key in
the certificate with the node's key in the configuration. So there is no certificate authority.

Names and dates in the certificate do not count. So clients need no exact clock, and a key is valid as long as the
configuration names it. wire/handshake.py describes what sessions add to TLS.
"""

import asyncio
import datetime
import os
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

import aiohttp
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import NameOID

from quorumcache.core.config import NodeInfo
from quorumcache.wire.keys import SigningKey

HANDSHAKE_S_MAX: Final = 5.0
#: How long a closing connection waits for the other side's confirmation.
SHUTDOWN_S_MAX: Final = 1.0
CERTIFICATE_BYTES_MAX: Final = 4096
_BINDING_TAG: Final = b"quorumcache tls 1\0"
# The certificate never expires, because the clocks of nodes and clients may be wrong.
_NOT_BEFORE: Final = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
_NOT_AFTER: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)


class WrongNodeKey(aiohttp.ServerFingerprintMismatch):
    """The server showed a key that is not the node's, or none. `str` describes this for people.

    `shown` is the key that it showed and has proven, or empty.
    """

    def __init__(self, detail: str, shown: bytes = b"") -> None:
        super().__init__(b"", b"", "", 0)
        self.detail = detail
        self.shown = shown

    def __str__(self) -> str:
        return self.detail


class NodePin(aiohttp.Fingerprint):
    """Checks that a connection leads to `node`. aiohttp calls it after the TLS handshake, before it sends anything.

    aiohttp can only compare the hash of a certificate. A node has a new certificate after each start and keeps only its
    key, so this class compares the key.
    """

    def __init__(self, node: NodeInfo) -> None:
        super().__init__(bytes(32))
        self._node = node
        self._transport: asyncio.Transport | None = None

    def check(self, transport: asyncio.Transport) -> None:
        """Raise WrongNodeKey unless the connection's peer proved the node's key."""
        self._transport = transport
        try:
            binding_to(self._node, transport.get_extra_info("ssl_object"))
        except WrongNodeKey:
            # End the connection later, because aiohttp still asks it for its address.
            asyncio.get_running_loop().call_soon(self.cut)
            raise

    def cut(self) -> None:
        """End the connection that was checked last, without waiting for the peer's TLS shutdown.

        Sessions have their own closing handshake, and a server that is not the node could delay the client.
        """
        transport = self._transport
        self._transport = None
        if transport is not None:
            transport.abort()


@contextmanager
def pinned(node: NodeInfo, *, tls: bool, stays_open: bool = False) -> Iterator[NodePin | None]:
    """Yield the pin for a request, or None without TLS. Cut its connection at the end.

    With `stays_open`, cut it only after an exception.
    """
    pin = NodePin(node) if tls else None
    is_kept = False
    try:
        yield pin
        is_kept = stays_open
    finally:
        if pin is not None and not is_kept:
            pin.cut()


def binding_to(node: NodeInfo, ssl_object: Any) -> bytes:
    """Return the hash of the certificate that `node` showed on this TLS connection. The session handshake includes it.

    Raises WrongNodeKey if the connection does not use TLS 1.3, or if the certificate has another key. The peer has the
    private key, because TLS 1.3 requires its signature over the handshake.
    """
    version = None if ssl_object is None else ssl_object.version()
    if version != "TLSv1.3":
        raise WrongNodeKey(f"the connection to {node.name} has {version or 'no TLS'}, and TLS 1.3 is needed")
    certificate = ssl_object.getpeercert(binary_form=True)
    shown = _key_in(certificate)
    if shown != node.key:
        what = "no ed25519 key" if shown is None else f"the key {shown.hex()}"
        raise WrongNodeKey(
            f"it showed {what}, and the configuration names {node.key.hex()} for {node.name}: "
            "another node, another cluster or an impostor answers at this address",
            shown or b"",
        )
    return binding_of(certificate)


def binding_of(certificate: bytes) -> bytes:
    """Return the hash of a DER certificate that both sides include in the session handshake."""
    return blake2b(_BINDING_TAG + certificate, digest_size=32).digest()


def certificate_of(key: SigningKey, *, not_after: datetime.datetime = _NOT_AFTER) -> x509.Certificate:
    """Return a certificate for this key, signed with it. Each has its own serial number."""
    private = Ed25519PrivateKey.from_private_bytes(key.seed)
    # A key in hex has 64 characters, the most that a common name may have.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, key.public.hex())])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(private.public_key())
    builder = builder.serial_number(x509.random_serial_number())
    return builder.not_valid_before(_NOT_BEFORE).not_valid_after(not_after).sign(private, None)


def server_context(key: SigningKey, certificate: x509.Certificate) -> ssl.SSLContext:
    """Return the TLS context of a node's server: TLS 1.3 only, this certificate, no session resumption."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Sessions are long and few, so resumption would save little. A resumed session would also lack the node's
    # signature.
    context.num_tickets = 0
    context.set_alpn_protocols(["http/1.1"])
    private = Ed25519PrivateKey.from_private_bytes(key.seed)
    show_certificate(context, certificate.public_bytes(serialization.Encoding.PEM), private)
    return context


def show_certificate(context: ssl.SSLContext, chain: bytes, private: PrivateKeyTypes) -> None:
    """Make a server's context use this certificate chain (PEM) and private key.

    Raises ssl.SSLError if they do not belong together.
    """
    # The ssl module reads keys from files only. So write the key to a file for a moment, encrypted with a random
    # password.
    password = os.urandom(32).hex()
    sealed = private.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(password.encode()),
    )
    with tempfile.TemporaryDirectory(prefix="quorumcache-") as directory:
        file = Path(directory) / "node.pem"
        file.write_bytes(sealed + chain)
        context.load_cert_chain(file, password=password)


def _key_in(certificate: bytes | None) -> bytes | None:
    """Return the ed25519 key in a DER certificate, or None if there is none or the certificate is invalid."""
    if not certificate or len(certificate) > CERTIFICATE_BYTES_MAX:
        return None
    try:
        key = x509.load_der_x509_certificate(certificate).public_key()
    except ValueError, UnsupportedAlgorithm:
        return None
    return key.public_bytes_raw() if isinstance(key, Ed25519PublicKey) else None
