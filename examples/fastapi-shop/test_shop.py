"""Each test gets an empty cluster of its own, whatever cluster or agent the shell names."""

import pytest
from fastapi.testclient import TestClient
from shop import app


@pytest.fixture
def cluster(quorumcache_sync_cluster):
    return quorumcache_sync_cluster


@pytest.fixture
def browser(cluster):
    with TestClient(app) as browser:
        yield browser


@pytest.mark.parametrize("user", ["7", "8"])
def test_each_test_begins_empty(browser, user):
    assert browser.put(f"/online/{user}").json() == [user]


@pytest.mark.parametrize("quorumcache_options", [{"byzantine": {1: "forged-value"}}])
def test_a_lying_node_changes_no_answer(cluster, browser):
    assert [browser.post("/orders").status_code for _ in range(6)] == [200] * 5 + [429]
    assert {browser.get("/products/tea").json()["name"] for _ in range(20)} == {"tea"}
    assert cluster.run(cluster.lies_told()) > 0


def test_the_shop_starts_and_serves_during_an_outage(cluster):
    for node in (0, 1):
        cluster.run(cluster.kill(node))
    with TestClient(app) as browser:
        assert browser.get("/products/tea").status_code == 200
        assert browser.post("/orders").status_code == 503
