"""Secrets can come from files, environment variables and descriptors, and never appear in errors or tracebacks."""

import os
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from quorumcache.errors import KeyFileError
from quorumcache.files import secret_file
from quorumcache.files.data_keys import read_data_keys
from quorumcache.files.key_files import read_key_file
from quorumcache.wire.keys import SigningKey
from tests.support.tracebacks import told

KEY = SigningKey(bytes(range(100, 132)))
SECRET = KEY.seed.hex()
SIGNING = f"quorumcache key file 1\nrole: node\npublic: {KEY.public.hex()}\nsecret: {SECRET}\n"
DATA = f"quorumcache data keys 1\nkey: {SECRET}\nnames: {SECRET}\n"

read_writer_key = partial(read_key_file, role="writer")


@pytest.fixture(autouse=True)
def no_number_was_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Forget which descriptors were read, as in a new process."""
    monkeypatch.setattr(secret_file, "_numbers_read", set())


def assert_hidden(text: str) -> None:
    for form in (SECRET[:16], SECRET[-16:], SECRET[:16].upper(), repr(KEY.seed)[2:12]):
        assert form not in text


@pytest.mark.parametrize("source", ["file", "env", "fd"])
@pytest.mark.parametrize(
    ("read", "content"),
    [
        (read_writer_key, SIGNING),
        (read_key_file, SIGNING[:-3]),
        (read_key_file, SIGNING + "more"),
        (read_key_file, SIGNING + "é"),
        (read_key_file, SIGNING + "#" * 5000),
        (read_key_file, SIGNING.replace("secret: ", "secret = ")),
        (read_key_file, SIGNING.replace(KEY.public.hex(), "00" * 32)),
        (read_key_file, DATA),
        (read_data_keys, SIGNING),
        (read_data_keys, DATA[:-3]),
        (read_data_keys, DATA + f"key: {SECRET}\n"),
        (read_data_keys, DATA + f"names: {SECRET}\n"),
    ],
)
def test_no_frame_of_a_traceback_has_a_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read: Callable[[str], object], content: str, source: str
) -> None:
    path = tmp_path / "secret"
    path.touch(0o600)
    path.write_text(content, encoding="utf-8")
    given = str(path)
    if source == "env":
        monkeypatch.setenv("SOME_SECRET", content)
        given = "env:SOME_SECRET"
    elif source == "fd":
        given = f"fd:{os.open(path, os.O_RDONLY)}"
    text = told(lambda: read(given))
    assert f"KeyFileError: {given}: is " in text
    assert_hidden(text)


@pytest.mark.parametrize("read", [read_key_file, read_data_keys])
@pytest.mark.parametrize(
    "given",
    [
        SIGNING,
        SIGNING.strip().replace("\n", " "),
        DATA,
        SECRET,
        f"secret: {SECRET}",
        f"env:{SIGNING}",
        f"fd:{SIGNING}",
        SIGNING + "#" * 5000,
        SIGNING[:-40],
    ],
)
def test_a_secret_in_place_of_its_path_is_not_repeated(read: Callable[[str], object], given: str) -> None:
    """If a user passes the secret itself instead of a path, the error must not show it."""
    text = told(lambda: read(given))
    assert "may be the secret itself" in text
    assert "env:NAME" in text
    assert_hidden(text)


def test_a_path_that_looks_like_a_secret_is_accepted_if_the_file_exists(tmp_path: Path) -> None:
    """A path that looks like a secret is accepted if the file exists."""
    path = tmp_path / SECRET / "node.key"
    path.parent.mkdir()
    path.touch(0o600)
    path.write_text(SIGNING)
    assert read_key_file(path).public == KEY.public


def pipe_with(content: str) -> int:
    ours, theirs = os.pipe()
    os.write(theirs, content.encode())
    os.close(theirs)
    return ours


def test_a_descriptors_number_is_refused_the_second_time() -> None:
    """The system may reuse a closed descriptor's number for another file, so the number is refused the second time."""
    number = pipe_with(SIGNING)
    assert read_key_file(f"fd:{number}").public == KEY.public
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(number)
    another = pipe_with(SIGNING)
    assert another == number, "the system gives the lowest number that is free"
    with pytest.raises(KeyFileError, match="was read and closed before"):
        read_key_file(f"fd:{number}")
    # The refusal read nothing from the pipe. An inheritable descriptor is accepted, because somebody passed it on
    # purpose.
    os.set_inheritable(number, True)
    assert read_key_file(f"fd:{number}").public == KEY.public


@pytest.mark.parametrize("kind", ["closed", "socket", "writable", "huge"])
def test_a_wrong_descriptor_is_left_alone(kind: str) -> None:
    """A descriptor that cannot hold a secret is neither read nor closed."""
    ours, theirs = socket.socketpair()
    readable, writable = os.pipe()
    with ours, theirs:
        theirs.send(b"for another")
        os.close(readable)
        number = {"closed": readable, "socket": ours.fileno(), "writable": writable, "huge": 10**30}[kind]
        with pytest.raises(
            KeyFileError, match=r"(open for reading|neither a file nor a pipe)\. Open the secret's file"
        ):
            read_key_file(f"fd:{number}")
        assert ours.recv(100) == b"for another"
        os.close(writable)
