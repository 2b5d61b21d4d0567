"""Each way into the cache passes `verify` on to its client."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import flask
import flask_caching
import pytest

from quorumcache import Client, Unavailable
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache
from quorumcache.testing import LocalCluster
from tests.support.command_line import run
from tests.support.user_program import write_cluster_files


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(tls=False, op_time=2, byzantine=dict.fromkeys(range(4), "honest")) as cluster:
        yield cluster
        close_all()


def test_blocking_callers_take_no_forgery(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"cluster": cluster.signed, "key": cluster.writers["default"], "ignore_exceptions": False}
    settings = {"CACHE_TYPE": "quorumcache.frameworks.flask.QuorumCache", "CACHE_OPTIONS": options | {"verify": True}}
    caches: list[Any] = [cluster.sync_client(verify=True), flask_caching.Cache(flask.Flask("site"), config=settings)]
    caches[1].set("price", b"424242")
    monkeypatch.setenv("QUORUMCACHE_VERIFY", "1")
    caches.append(QuorumCache("", {"OPTIONS": options}))
    for cache in caches:
        cache.set("price", b"424242")
        assert {cache.get("price") for _ in range(40)} == {b"424242"}  # So many calls start the blocking driver.
    for node in range(4):
        cluster.run(cluster.make_byzantine(node, "forged-value"))
    with ThreadPoolExecutor() as threads:
        for reading in [threads.submit(cache.get, "price") for cache in caches]:
            with pytest.raises(Unavailable, match="forged values"):
                reading.result()


@pytest.mark.parametrize("command", ["get price", "keys", "watch", "export", "gateway", "http"])
def test_the_flag_reaches_the_client(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given = []

    async def connect(cluster: Path, **options: Any) -> None:
        given.append(options["verify"])
        raise Unavailable("the test ends here")

    write_cluster_files(LocalCluster(), tmp_path)
    monkeypatch.setattr(Client, "connect", connect)
    monkeypatch.setattr("quorumcache.node.garbage_collection.collect_seldom", lambda: None)
    for flags in ([], ["--verify"]):
        run(*command.split(), "--cluster", tmp_path, "--key", tmp_path / "writer.key", *flags)
    assert given == [False, True]
