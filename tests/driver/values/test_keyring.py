"""A client reads its secrets once, before it does anything else, and shows them nowhere."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from quorumcache.client import Client, DataKeys, SyncClient
from quorumcache.driver.values.keyring import Keyring
from quorumcache.errors import KeyFileError
from quorumcache.files.data_keys import write_data_keys
from quorumcache.files.founding import found_cluster
from tests.support.tracebacks import told

SIGNED = found_cluster().signed
SECRET = bytes(range(100, 132)).hex()
DATA = f"quorumcache data keys 1\nkey: {SECRET}\n"
KEY = f"quorumcache key file 1\nrole: writer\npublic: {'00' * 32}\nsecret: {SECRET}\n"


@pytest.mark.parametrize(
    "call",
    [
        lambda: asyncio.run(Client.connect(SIGNED, key=KEY)),
        lambda: asyncio.run(Client.connect(SIGNED, data_keys=DATA)),
        lambda: SyncClient(SIGNED, key=KEY),
        lambda: SyncClient(SIGNED, data_keys=DATA),
        lambda: Keyring(lambda namespace: DATA)("private"),
    ],
)
def test_a_secret_given_instead_of_its_file_is_not_in_the_traceback(call: Callable[[], object]) -> None:
    """If a caller gives a secret instead of its file, no frame of the traceback shows the secret.

    This happens with SyncClient(cluster, key=os.environ["KEY"]).
    """
    text = told(call)
    assert "may be the secret itself" in text
    assert SECRET[:16] not in text


@pytest.mark.parametrize("secret", ["key", "data_keys"])
def test_a_blocking_client_reads_secrets_before_it_has_a_loop(monkeypatch: pytest.MonkeyPatch, secret: str) -> None:
    """A blocking client reads its secrets before it makes an event loop.

    Otherwise a wrong fd:NUMBER could take a file descriptor from the loop.
    """
    monkeypatch.setattr(asyncio, "new_event_loop", lambda: pytest.fail("there is a loop already"))
    with pytest.raises(KeyFileError, match="no such environment variable"):
        SyncClient(SIGNED, **{secret: "env:NO_SUCH_SECRET"})  # type: ignore[arg-type]


def test_each_file_of_data_keys_is_read_once(tmp_path: Path) -> None:
    files = {name: tmp_path / name for name in ("a", "b")}
    for path in files.values():
        write_data_keys(path, DataKeys.generate())
    keyring = Keyring(files.__getitem__)
    read = {name: keyring(name).ids for name in files}
    assert read["a"] != read["b"]
    for path in files.values():
        path.unlink()
    assert {name: keyring(name).ids for name in files} == read
