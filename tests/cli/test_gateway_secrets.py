"""The gateway treats its password and TLS key like signing keys: they have the same sources, and are never shown."""

import os
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key

from quorumcache.cli.certificates import ServedCertificate
from quorumcache.cli.gateway import PASSWORD_VARIABLE, read_password
from quorumcache.errors import KeyFileError
from tests.support.tracebacks import told

PASSWORD = "correct horse"


def pem(encryption: serialization.KeySerializationEncryption) -> str:
    key = generate_private_key(SECP256R1())
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption).decode()


PLAIN = pem(serialization.NoEncryption())


def secret_file(path: Path, content: str, mode: int = 0o600) -> Path:
    path.write_text(content, encoding="utf-8")
    path.chmod(mode)
    return path


def test_a_password_has_the_same_sources_as_a_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = secret_file(tmp_path / "password", f"{PASSWORD}\r\nnot this\n")
    monkeypatch.setenv("PW", PASSWORD)
    number = os.open(path, os.O_RDONLY)
    os.set_inheritable(number, True)  # as for a descriptor that a shell passes
    for given in (path, Path("env:PW"), Path(f"fd:{number}")):
        assert read_password(given, PASSWORD_VARIABLE) == PASSWORD


def test_secrets_of_the_gateway_that_others_can_read_are_refused(tmp_path: Path) -> None:
    path = secret_file(tmp_path / "password", PASSWORD, 0o644)
    with pytest.raises(KeyFileError, match=f"--password-file: .*chmod 600 {path}"):
        read_password(path, PASSWORD_VARIABLE)
    path = secret_file(tmp_path / "key.pem", PLAIN, 0o640)
    with pytest.raises(KeyFileError, match=f"--tls-key: .*chmod 600 {path}"):
        ServedCertificate(tmp_path / "cert.pem", path)


@pytest.mark.parametrize("content", ["", "\n" + PASSWORD, PASSWORD * 100])
def test_an_invalid_password_is_refused_and_not_shown(tmp_path: Path, content: str) -> None:
    path = secret_file(tmp_path / "file", content)
    text = told(lambda: read_password(path, PASSWORD_VARIABLE))
    assert "1 to 1024 bytes" in text
    assert PASSWORD not in text


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (PLAIN.replace("PRIVATE", "SECRET"), "holds no private key"),
        (PLAIN[:150], "holds no private key"),
        (pem(serialization.BestAvailableEncryption(b"x")), "passphrase"),
    ],
)
def test_an_invalid_tls_key_is_refused_and_not_shown(tmp_path: Path, content: str, said: str) -> None:
    path = secret_file(tmp_path / "file", content)
    text = told(lambda: ServedCertificate(tmp_path / "cert.pem", path))
    assert said in text
    assert content[60:80] not in text


def test_a_password_in_place_of_its_file_is_not_repeated() -> None:
    """If a user passes the password itself instead of a file, the error must not show it."""
    with pytest.raises(KeyFileError, match="--password-file: there is no such file") as caught:
        read_password(Path(PASSWORD), PASSWORD_VARIABLE)
    assert PASSWORD not in str(caught.value)


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_final_line_end_is_no_part_of_a_password(monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    monkeypatch.setenv(PASSWORD_VARIABLE, f"{PASSWORD} {end}")
    for given in (None, Path(f"env:{PASSWORD_VARIABLE}")):
        assert read_password(given, PASSWORD_VARIABLE) == f"{PASSWORD} "
