"""Reads the files of --tls-cert and --tls-key, and follows their renewals."""

import asyncio
import logging
import math
import ssl
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from quorumcache.errors import KeyFileError, Misuse
from quorumcache.files.secret_file import read_secret
from quorumcache.net.tls import show_certificate
from quorumcache.telemetry.prometheus import Metrics

#: The pause between two looks at the files. Kubernetes replaces them without a signal.
LOOK_S: Final = 5.0
#: A certificate is *expiring* in its last 14 days, or in the last quarter of a shorter life. Tools renew it earlier.
EXPIRING_S_MAX: Final = 14 * 86_400
_WARN_EVERY_S: Final = 86_400
_PEM_BYTES_MAX: Final = 1 << 16

_log: Final = logging.getLogger("quorumcache.server")


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    chain: bytes
    begins_s: float
    ends_s: float

    @property
    def is_valid(self) -> bool:
        return self.begins_s <= time.time() < self.ends_s


class ServedCertificate:
    """The certificate that a server shows. Raises Misuse if the files cannot be used at the start."""

    def __init__(self, certificate: Path | None, key: Path | None) -> None:
        self._certificate, self._key = _both(certificate, key)
        self._private = _read_key(self._key)
        self._loaded = self._load(_read_chain(self._certificate))
        #: Why the present files are not in use, or an empty string.
        self._problem = ""
        self._warn_at_s = -math.inf

    @property
    def context(self) -> ssl.SSLContext:
        """The context for the next connection."""
        return self._loaded.context

    @property
    def is_expiring(self) -> bool:
        """Whether the certificate in use expires soon, or has expired."""
        loaded = self._loaded
        return loaded.ends_s - time.time() < min(EXPIRING_S_MAX, (loaded.ends_s - loaded.begins_s) / 4)

    async def follow(self, use: Callable[[ssl.SSLContext], None]) -> None:
        """Call `look` regularly, until this is cancelled."""
        while True:
            self.look(use)
            await asyncio.sleep(LOOK_S)

    def look(self, use: Callable[[ssl.SSLContext], None]) -> None:
        """Give a renewed certificate to `use`. Log files that cannot be used, and a certificate that is expiring."""
        try:
            self._renew()
            self._problem = ""
        except Misuse as error:
            if self._problem != str(error):
                _log.error("the old certificate stays in use: %s", error, extra={"event": "certificate_broken"})
            self._problem = str(error)
        use(self.context)
        if self.is_expiring and time.monotonic() >= self._warn_at_s:
            self._warn_at_s = time.monotonic() + _WARN_EVERY_S
            text = "the certificate %s %s at %s: renew it. That needs no restart"
            ends = "expires" if time.time() < self._loaded.ends_s else "expired"
            _log.warning(
                text, self._certificate, ends, _date(self._loaded.ends_s), extra={"event": "certificate_expiring"}
            )

    def add_metrics(self, metrics: Metrics) -> None:
        """Add the metrics of the certificate."""
        metrics.number("server_certificate_expiry_seconds", "When it expires, since 1970.", self._loaded.ends_s)
        metrics.number("server_certificate_expiring", "1 if the certificate in use expires soon.", self.is_expiring)
        metrics.number("server_certificate_broken", "1 if the present files cannot be used.", bool(self._problem))

    def _renew(self) -> None:
        if (chain := _read_chain(self._certificate)) == self._loaded.chain:
            return
        if not str(self._key).startswith("fd:"):  # A descriptor can be read only once.
            self._private = _read_key(self._key)
        fresh = self._load(chain)
        if self._loaded.is_valid and not fresh.is_valid:
            span = f"from {_date(fresh.begins_s)} to {_date(fresh.ends_s)}"
            raise Misuse(f"--tls-cert {self._certificate} is valid only {span}")
        self._loaded, self._warn_at_s = fresh, -math.inf
        text = "the renewed certificate %s is in use, and expires at %s"
        _log.info(text, self._certificate, _date(fresh.ends_s), extra={"event": "certificate_renewed"})

    def _load(self, chain: bytes) -> _Loaded:
        # A context keeps one certificate for each type of key, so an old context could go on showing its old one.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            own = x509.load_pem_x509_certificates(chain)[0]
        except ValueError:
            raise Misuse(f"--tls-cert {self._certificate} cannot be used: it is incomplete, or not PEM") from None
        try:
            show_certificate(context, chain, self._private)
        except OSError as error:  # This includes ssl.SSLError.
            raise _unusable(self._certificate, self._key, error) from None
        return _Loaded(context, chain, own.not_valid_before_utc.timestamp(), own.not_valid_after_utc.timestamp())


def load_certificate(context: ssl.SSLContext, certificate: Path | None, key: Path | None) -> None:
    """Let `context` show the certificate of --tls-cert and --tls-key."""
    certificate, key = _both(certificate, key)
    private = _read_key(key)
    try:
        show_certificate(context, _read_chain(certificate), private)
    except OSError as error:  # This includes ssl.SSLError.
        raise _unusable(certificate, key, error) from None


def _both(certificate: Path | None, key: Path | None) -> tuple[Path, Path]:
    if certificate is None or key is None:
        raise Misuse("TLS needs both --tls-cert and --tls-key")
    return certificate, key


def _unusable(certificate: Path, key: Path, error: Exception) -> Misuse:
    return Misuse(f"--tls-cert {certificate} and --tls-key {key} cannot be used: {error}")


def _read_chain(certificate: Path) -> bytes:
    try:
        with certificate.open("rb") as chain:
            return chain.read(_PEM_BYTES_MAX)
    except OSError as error:
        raise Misuse(f"--tls-cert {certificate} cannot be used: {error.strerror}") from None


def _read_key(key: Path) -> PrivateKeyTypes:
    private, problem = read_secret(key, partial(_private_key, key), bytes_max=_PEM_BYTES_MAX)
    if private is None:
        raise KeyFileError(f"--tls-key: {problem}")
    return private


def _private_key(path: Path, content: bytes) -> PrivateKeyTypes:
    try:
        return load_pem_private_key(content, None)
    except TypeError:
        raise KeyFileError(
            f"{path}: is protected by a passphrase, which quorumcache cannot ask for. Remove it: openssl pkey -in FILE"
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise KeyFileError(f"{path}: holds no private key in PEM that TLS can use.") from None


def _date(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M} UTC"
