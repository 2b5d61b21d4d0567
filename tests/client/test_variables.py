"""Clients, backends and commands read the environment's variables, also as `.env` files leave them."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumcache import Client, KeyFileError, Misuse
from quorumcache.cli.app import run
from quorumcache.cli.gateway import read_password
from quorumcache.driver.worker.engine import WorkerEngine
from quorumcache.files.founding import found_cluster
from quorumcache.files.variables import VARIABLES
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache
from quorumcache.testing.redirect import Redirect

FORMS = ['"{}"', "'{}'", "{}\r", '"{}"\r', " {} "]


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    found_cluster(f=0, addresses=["127.0.0.1:1"], cluster_id="shop").write(tmp_path / "shop")
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in VARIABLES.values():
        monkeypatch.delenv(name, raising=False)
    yield tmp_path / "shop"
    close_all()


def backend(location: object = "") -> Client:
    return QuorumCache(location, {})._twin


def agent_of(client: Client) -> Path | None:
    return client._engine.knowledge.address.path if isinstance(client._engine, WorkerEngine) else None


@pytest.mark.parametrize("form", FORMS)
def test_quotes_a_final_cr_and_a_tilde_work(shop: Path, monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    line = (shop / "keys/writer-default.key").read_text().replace("\n", "\\n")
    values = {"CLUSTER": "~/shop", "KEY": "env:QUORUMCACHE_SECRET", "SECRET": line, "VERIFY": "0"}
    for name, value in values.items():
        monkeypatch.setenv(f"QUORUMCACHE_{name}", form.format(value))
    for client in (Client(), backend()):
        assert repr(client) == "<Client of cluster shop, namespace default, writer default>"
        assert not client._engine.knowledge.verifies
    assert run(["admin", "add-namespace", "more"]) == 0


def test_half_a_key_in_a_variable_gets_no_advice_to_make_a_new_one(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_KEY", '"quorumcache key file 1')
    with pytest.raises(KeyFileError, match=r"whole file into the variable.*without quotes"):
        Client(shop, key="env:SHOP_KEY")


def test_quotes_stay_in_a_password(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("PASSWORD", '"secret"\r')
    assert read_password(None, "PASSWORD") == '"secret"'
    assert "PASSWORD is in quotes" in capsys.readouterr().err


def test_the_agents_variable_counts_only_if_no_cluster_is_named(
    shop: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("QUORUMCACHE_AGENT", '"~/agent.sock"')
    monkeypatch.setenv("QUORUMCACHE_KEY", str(shop / "keys/writer-default.key"))
    assert agent_of(Client()) == agent_of(backend()) == shop.parent / "agent.sock"
    assert (agent_of(Client(shop)), agent_of(backend(shop))) == (None, None)
    with pytest.raises(Misuse, match="QUORUMCACHE_AGENT"):
        Client(key=shop / "keys/writer-default.key")
    close_all()
    monkeypatch.setenv("QUORUMCACHE_CLUSTER", str(shop))
    assert (agent_of(Client()), agent_of(backend())) == (None, None)
    assert caplog.text.count("QUORUMCACHE_AGENT is ignored") == 2


@pytest.mark.parametrize(("name", "text"), [("QUORUMCACHE_AGENT", "'~/agent'"), ("QUORUMCACHE_CLUSTER", "'~/shop'")])
def test_a_test_hides_the_variable(shop: Path, monkeypatch: pytest.MonkeyPatch, name: str, text: str) -> None:
    monkeypatch.setenv(name, text)
    earlier, founded = Client(), found_cluster(f=0, addresses=["127.0.0.1:1"], cluster_id="test")
    backend()
    redirect = Redirect(founded.signed, founded.writers).begin()
    try:
        assert os.environ[name] != text
        assert {client.configuration.cluster_id for client in (earlier, Client(), backend())} == {"test"}
    finally:
        redirect.end()
    assert os.environ[name] == text
    assert bool(agent_of(earlier)) == ("AGENT" in name)
