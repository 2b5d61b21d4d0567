"""Three writers with their own rights keep their data in four distant zones, while an operator follows the manual.

With `pytest -m slow -s`, the test prints each command, and the bytes of an idle minute.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
import redis

from quorumcache import PermissionDenied, SyncClient
from quorumcache.frameworks.django import QuorumCache
from tests.e2e.four_zones import COMMAND_S_MAX, EDGE_MBIT, SPARE, FourZones

RIGHTS = """--writers site,shop,job --readers default=site
--namespaces default=site,exact:exact=shop,counters:counter=job,sets:set=job,maps:map=job
--right 'site:read+write+delete:exact/changing '
--limit site:bytes_max=200000000 --limit shop:keys_max=10000 --limit job:writes_per_s=200"""
KEYS = [f"key{number}" for number in range(24)]
PAUSE_S = 0.2
#: Each program takes at least so many steps during each event.
STEPS_MIN = 20


class Program:
    """Changes its keys step by step, and does the same to the dict `expected`."""

    def __init__(self) -> None:
        self.expected: dict[str, Any] = {}
        self.step_count = 0
        self.random = Random(type(self).__name__)

    def value(self) -> bytes:
        return self.random.randbytes(1_000_000 if self.step_count % 25 == 1 else self.random.choice((10, 1000, 20_000)))

    def step(self, key: str) -> None:
        raise NotImplementedError

    def stored(self) -> dict[str, Any]:
        raise NotImplementedError

    def check(self) -> None:
        stored = self.stored()
        assert [key for key in stored | self.expected if stored.get(key) != self.expected.get(key)] == []

    def work_until(self, stop: threading.Event) -> None:
        while not stop.wait(PAUSE_S):
            self.step(self.random.choice(KEYS))
            self.step_count += 1


class Site(Program):
    """Django's cache, behind an agent."""

    def __init__(self, stack: ExitStack) -> None:
        super().__init__()
        self.cache = QuorumCache("", {"TIMEOUT": None})
        stack.callback(self.cache.close)

    def step(self, key: str) -> None:
        assert self.cache.get(key) == self.expected.get(key)
        if self.step_count % 10 == 0:
            self.cache.delete(key)
            self.expected.pop(key, None)
            self.cache.add("visits", 0)
            self.expected["visits"] = self.expected.get("visits", 0) + 1
            assert self.cache.incr("visits") == self.expected["visits"]
        else:
            self.expected[key] = self.value()
            self.cache.set(key, self.expected[key])

    def stored(self) -> dict[str, Any]:
        return self.cache.get_many([*KEYS, "visits"])


class Shop(Program):
    """A Redis client. One of its hashes has the name of the job's map."""

    def __init__(self, stack: ExitStack, path: Path) -> None:
        super().__init__()
        self.redis = stack.enter_context(redis.Redis(unix_socket_path=str(path), socket_timeout=None))

    def step(self, key: str) -> None:
        assert self.redis.get(key) == self.expected.get(key)
        self.expected[key] = self.value()
        self.redis.set(key, self.expected[key])
        number = b"%d" % self.step_count
        self.redis.pipeline().hset("prices", key, number).rpush("orders", number).execute()
        self.expected.setdefault("prices", {})[key.encode()] = number
        self.expected.setdefault("orders", []).append(number)

    def stored(self) -> dict[str, Any]:
        strings = dict(zip(KEYS, self.redis.mget(KEYS), strict=True))
        return strings | {"prices": self.redis.hgetall("prices"), "orders": self.redis.lrange("orders", 0, -1)}


class Job(Program):
    """Changes CRDTs through an outbox."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        super().__init__()
        self.cache = stack.enter_context(
            SyncClient(directory, key=directory / "keys/writer-job.key", serializer="json")
        )
        self.outbox = self.cache.outbox(directory / "outbox")
        self.expected = {"steps": 0, "seen": set(), "prices": {}}

    def step(self, key: str) -> None:
        self.outbox.counter("steps").add()
        self.outbox.set_("seen").add(key)
        self.outbox.map_("prices").set(key, self.step_count)
        self.expected["steps"] += 1
        self.expected["seen"].add(key)
        self.expected["prices"][key] = self.step_count

    def stored(self) -> dict[str, Any]:
        self.outbox.flush(timeout=COMMAND_S_MAX)
        return {
            "steps": self.cache.counter("steps").value(),
            "seen": set(self.cache.set_("seen")),
            "prices": dict(self.cache.map_("prices").items()),
        }


def wait_until(is_true: Callable[[], bool]) -> None:
    end_s = time.monotonic() + COMMAND_S_MAX
    while not is_true():
        assert time.monotonic() < end_s
        time.sleep(PAUSE_S)


def is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


@contextmanager
def under_load(*programs: Program) -> Iterator[None]:
    """Let the programs work during the block and a little longer. No call may fail, and no key may differ."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(programs)) as pool:
        runs = {each: pool.submit(each.work_until, stop) for each in programs}
        try:
            yield
            goals = {each: each.step_count + STEPS_MIN for each in programs}
            wait_until(lambda: all(run.done() or each.step_count >= goals[each] for each, run in runs.items()))
        finally:
            stop.set()
    for program, run in runs.items():
        run.result()
        program.check()
    print("steps:", {type(each).__name__: each.step_count for each in programs}, flush=True)


def restart_agent(zones: FourZones, key_file: str) -> None:
    zones.kill("agent")
    zones.start("agent", f"agent --key {key_file} --socket agent.sock")
    wait_until(lambda: is_listening(zones.directory / "agent.sock"))


def restart_gateway(zones: FourZones, key_file: str) -> None:
    zones.kill("gateway")
    zones.start("gateway", f"gateway --key {key_file} --unix-socket redis.sock --maxmemory-policy noeviction")
    wait_until(lambda: is_listening(zones.directory / "redis.sock"))


def bytes_of_a_minute(zones: FourZones) -> list[int]:
    before = {link: link.carried_bytes for link in (zones.to_edge, zones.from_edge)}
    time.sleep(60)  # This is the measurement.
    return [link.carried_bytes - count for link, count in before.items()]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as ending:
        yield ending


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.timeout(1800)
def test_a_deployment_keeps_its_data(stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    zones = FourZones(stack, tmp_path)
    zones.run(f"init . --cluster-id zones --nodes 8 --zones 4 --addresses {','.join(zones.addresses[:SPARE])} {RIGHTS}")
    for number in range(SPARE):
        zones.start_node(number)
    zones.run("admin wait --ready")
    restart_agent(zones, "keys/writer-site.key")
    restart_gateway(zones, "keys/writer-shop.key")
    job = Job(stack, tmp_path)
    shop = Shop(stack, tmp_path / "redis.sock")
    monkeypatch.setenv("QUORUMCACHE_AGENT", str(tmp_path / "agent.sock"))
    site = Site(stack)

    with under_load(site, shop, job), pytest.raises(PermissionDenied):
        job.cache.get("key0")

    with under_load(site, shop, job):  # A fast zone is lost, so each quorum needs the slow link.
        zones.kill("n1")
        zones.kill("n5")
    with under_load(site, shop, job):
        zones.start_node(1)
        zones.start_node(5)
        zones.run("admin wait --ready")

    with under_load(site, shop, job):
        zones.break_into(2)
    with under_load(site, shop, job):
        zones.run("status --deep", status=6)
        public = zones.run(f"keygen keys/node-n{SPARE}.key --role node")
        zones.start_node(SPARE)
        zones.change(f"replace-node n2 {public} --address {zones.addresses[SPARE]}")
        zones.kill("n2")

    with under_load(shop, job):
        zones.change(f"rotate-key site {zones.run('keygen site2.key')}")
        restart_agent(zones, "site2.key")

    with under_load(site, job):
        zones.run("backup all.backup --key site2.key")
        zones.change(f"rotate-key shop {zones.run('keygen shop2.key')}")
        zones.change("revoke-writer shop.3")
        restart_gateway(zones, "shop2.key")
        assert not any(shop.stored().values())
        zones.run("restore all.backup --namespace exact --trust-writer shop.3 --key shop2.key")
        shop.check()

    with under_load(site, shop, job):
        zones.run("admin wait --ready")

    first, second = bytes_of_a_minute(zones), bytes_of_a_minute(zones)
    print(f"bytes to and from the slow zone: {first} in the first idle minute, {second} in the second")
    assert 0 < max(second) < 0.1 * 60 * EDGE_MBIT * 1e6 / 8
    zones.run("status --deep --key site2.key")
