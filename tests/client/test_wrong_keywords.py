"""The error about a keyword of redis-py names ours."""

import inspect
import time
from collections.abc import Iterator

import pytest

from quorumcache import SyncClient
from quorumcache.client.redis_names import INSTEAD_OF_KEYWORDS
from quorumcache.testing import LocalCluster

ARGUMENTS = {"set": ("k", b"1"), "incr": ("k",), "scan": (), "lock": ("k", 10)}


@pytest.fixture(scope="module")
def exact() -> Iterator[SyncClient]:
    with LocalCluster(f=0, tls=False) as cluster:
        yield cluster.sync_client().namespace("exact")


@pytest.mark.parametrize("method", INSTEAD_OF_KEYWORDS)
def test_each_keyword_is_refused_with_an_advice_that_runs(exact: SyncClient, method: str) -> None:
    names = {"client": exact, "exact": exact, "time": time, "key": "other", "value": b"1", "expected": b"1"}
    names |= {"seconds": 60, "ttl": 60, "milliseconds": 60_000, "amount": 2, "count": 5, "pattern": "k*"}
    names |= {"unix_s": time.time() + 600, "unix_ms": 1000 * time.time() + 600_000, "function": lambda old: b"2"}
    for keyword, ours in INSTEAD_OF_KEYWORDS[method].items():
        assert keyword not in inspect.signature(getattr(exact, method)).parameters
        with pytest.raises(TypeError, match=f"unexpected keyword argument '{keyword}'") as caught:
            getattr(exact, method)(*ARGUMENTS[method], **{keyword: 1})
        assert ours in str(caught.value)
        eval(ours, names)
    assert exact.get("k") is None


def test_a_lock_with_only_a_timeout_asks_for_its_ttl(exact: SyncClient) -> None:
    with pytest.raises(TypeError, match="ttl"):
        exact.lock("job", timeout=10)


def test_another_keyword_is_refused_too(exact: SyncClient) -> None:
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'tll'$"):
        exact.set("k", b"v", tll=5)
