"""The gateway follows the renewals of its certificate, as certbot and Kubernetes deliver them."""

import asyncio
import signal
import ssl
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from quorumcache.cli import certificates
from quorumcache.cli.certificates import ServedCertificate
from quorumcache.telemetry.prometheus import Metrics
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import GatewayProcess

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs symbolic links and SIGHUP")


def deliver(directory: Path, serial: int, days_left: float, days: float = 90) -> tuple[Path, Path]:
    """Write both files into a new directory, and let the link `live` lead there."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=localhost")
    end = datetime.now(UTC) + timedelta(days=days_left)
    made = x509.CertificateBuilder(name, name, key.public_key(), serial, end - timedelta(days=days), end)
    (own := directory / str(serial)).mkdir()
    (own / "cert.pem").write_bytes(made.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    (own / "key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (own / "key.pem").chmod(0o600)
    (directory / "next").symlink_to(own)
    live = (directory / "next").replace(directory / "live")
    return live / "cert.pem", live / "key.pem"


def metric(served: ServedCertificate, name: str) -> float:
    served.add_metrics(metrics := Metrics())
    return next(each.samples[0].value for each in metrics.collect() if each.name.endswith(name))


async def test_a_renewal_needs_no_signal(tmp_path: Path) -> None:
    served, used = ServedCertificate(*deliver(tmp_path, 1, 30)), list[ssl.SSLContext]()
    following = asyncio.create_task(served.follow(used.append))
    await asyncio.sleep(1.5 * certificates.LOOK_S)
    deliver(tmp_path, 2, 89)
    await asyncio.sleep(certificates.LOOK_S)
    following.cancel()
    assert used[0] is used[1] is not used[2]


@pytest.mark.parametrize("fault", ["half", "missing", "old key", "expired", "not yet valid"])
def test_a_broken_renewal_leaves_the_old_certificate_in_use(
    tmp_path: Path, fault: str, caplog: pytest.LogCaptureFixture
) -> None:
    served, used = ServedCertificate(*deliver(tmp_path, 1, 30)), list[ssl.SSLContext]()
    old = served.context
    certificate, key = deliver(tmp_path, 2, {"expired": -1, "not yet valid": 91}.get(fault, 89))
    if fault == "half":
        certificate.write_bytes(certificate.read_bytes()[:200])
    elif fault == "missing":
        certificate.unlink()
    elif fault == "old key":
        key.write_bytes((tmp_path / "1/key.pem").read_bytes())
    for _ in range(2):
        served.look(used.append)
    assert used == [old, old]
    assert caplog.text.count("the old certificate stays in use") == metric(served, "broken") == 1
    deliver(tmp_path, 3, 89)
    served.look(used.append)
    assert used[-1] is not old
    assert not metric(served, "broken")


@pytest.mark.parametrize(("days_left", "days", "warns"), [(15, 90, 0), (13, 90, 1), (-1, 90, 1), (2, 6, 0), (1, 6, 1)])
def test_an_expiring_certificate_gives_a_warning_and_a_metric(
    tmp_path: Path, days_left: int, days: int, warns: int, caplog: pytest.LogCaptureFixture
) -> None:
    served = ServedCertificate(*deliver(tmp_path, 1, days_left, days))
    for _ in range(2):
        served.look(lambda _: None)
    assert caplog.text.count("renew it") == metric(served, "expiring") == warns


@pytest.mark.thorough
async def test_all_processes_of_a_gateway_show_the_renewed_certificate(tmp_path: Path) -> None:
    async def shown() -> set[int]:
        found = [await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", gateway.port)) for _ in range(2)]
        return {x509.load_pem_x509_certificate(each.encode()).serial_number for each in found}

    certificate, key = deliver(tmp_path, 1, 30)
    options = "--processes=2", f"--tls-cert={certificate}", f"--tls-key={key}"
    async with LocalCluster(f=0, tls=False) as cluster, GatewayProcess(cluster, tmp_path, *options) as gateway:
        assert await shown() == {1}
        deliver(tmp_path, 2, 89)
        gateway.process.send_signal(signal.SIGHUP)
        async with asyncio.timeout(60):
            while await shown() != {2}:  # noqa: ASYNC110 - no event tells this
                await asyncio.sleep(0.05)
        assert await gateway.terminate() == 0
