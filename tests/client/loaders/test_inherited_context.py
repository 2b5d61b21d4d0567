"""With `thread_inherit_context=1`, a pool's thread is no part of the loader in which it was begun."""

import subprocess
import sys

_PROGRAM = """
import contextvars, threading
from concurrent.futures import ThreadPoolExecutor
from quorumcache import Misuse
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.testing import LocalCluster

with LocalCluster(f=0, tls=False, op_time=30) as cluster, ThreadPoolExecutor(1) as pool:
    cache = cluster.sync_client()
    others = []

    def load():
        pool.submit(int).result()
        inner = pool.submit(contextvars.copy_context().run, cache.get_or_set, "k", load)
        assert isinstance(inner.exception(), Misuse), "true recursion is still an error"
        others.append(pool.submit(cache.get_or_set, "k", lambda: b"other"))
        (call,) = operations_of(cache._twin).engine.loads._calls.values()
        while not others[0].done() and call.waiting < 2:
            threading.Event().wait(0.01)
        return b"first"

    assert cache.get_or_set("k", load, cache_timeout=30) == b"first"
    assert others[0].result() == b"first"
"""


def test_a_pool_thread_that_a_loader_has_begun_may_ask_for_the_same_key():
    subprocess.run([sys.executable, "-X", "thread_inherit_context=1", "-c", _PROGRAM], check=True, timeout=100)
