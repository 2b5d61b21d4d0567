"""The cache is useful in each set-up of the manual: a call has its effect, even as the first one of its process."""

import asyncio
import json
import math
import pickle
import sys
from contextlib import suppress

import pytest

from quorumcache.frameworks.django import DJANGO_PREFIX
from quorumcache.testing import LocalCluster
from tests.e2e import first_calls
from tests.support.agents import LocalAgent
from tests.support.user_program import ENVIRONMENT, write_cluster_files

pytestmark = pytest.mark.real_time
#: A backend has no `with`. Each run of CI has the set-ups that the manual recommends for blocking workers.
SET_UPS = [
    pytest.param(kind, route, life, marks=() if (route, life) == ("agent", "bare") else pytest.mark.thorough)
    for kind in first_calls.CALLS
    for route in ("direct", "agent")
    for life in ("with", "bare", "fork")
    if life != "with" or kind.endswith("Client")
]


async def has_effect(cache, key):
    """Return whether the key has the value 1 and a time to live."""
    if cache.namespace_name == "counters":
        value, left_s = await cache.counter(key).value(), await cache.counter(key).ttl()
    else:
        value, left_s = await cache.get(key), await cache.ttl(key)
    return value == 1 and (left_s or math.inf) < 700


@pytest.mark.parametrize(("kind", "route", "life"), SET_UPS)
async def test_the_first_call_of_a_process_has_its_effect(tmp_path, kind, route, life):
    async with LocalCluster(tls=False, op_time=30.0, max_skew=0.5) as cluster:
        write_cluster_files(cluster, tmp_path)
        options = {"cluster": "cluster.toml", "key": "writer.key"}
        if route == "agent":
            options = {"agent": str((await LocalAgent(cluster).start()).path)}
        observer = await cluster.client(serializer="json" if kind.endswith("Client") else pickle)
        prefix = DJANGO_PREFIX if kind == "Django" else ""
        left = {prefix + key: observer.namespace(space) for key, (space, _, _) in first_calls.CALLS[kind].items()}
        for key, (_, before, _) in first_calls.CALLS[kind].items():
            if before is not None:
                await left[prefix + key].set(prefix + key, before)
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-m", first_calls.__name__]
        pipes = {"stdin": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
        program = await asyncio.create_subprocess_exec(
            *command, kind, json.dumps(options), life, cwd=tmp_path, env=ENVIRONMENT, **pipes
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(120):
                while left := {key: cache for key, cache in left.items() if not await has_effect(cache, key)}:  # noqa: ASYNC110
                    await asyncio.sleep(0.3)
        program.stdin.close()
        _, errors = await program.communicate()
        assert (list(left), errors.decode()) == ([], "")
