"""Settings for all tests.

Hypothesis is seeded. It has no deadline, because a slow machine is not a bug. It prints how to replay a failure.

`--update-vectors` and `--update-scenarios` rewrite the golden files of tests/vectors and tests/scenarios. Review the
result as a diff.

`async` tests run on virtual time (tests/support/virtual_time.py), until they start a process.

A TLS handshake takes longer than most tests. So clusters have `tls=False`, unless connections matter to the test.
Tests of attacks on sessions, of restarts and of `quorumcache up` use TLS. So does one test that changes nodes.
"""

import contextlib
import gc
import importlib
import inspect
import os
import re
from collections.abc import Generator, Iterator
from functools import lru_cache

import pytest
import pytest_timeout
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from nacl.bindings import crypto_sign_open

from tests.support import companions
from tests.support.agents import is_for_agent, use_agents
from tests.support.drivers import is_for_both_drivers, use_blocking_driver
from tests.support.forked import Forked
from tests.support.virtual_time import CLOCK, VirtualLoop
from tests.support.watchdog import Watchdog

pytest_plugins = [f"tests.support.{name}" for name in ("left_out", "liars", "quick", "sample", "seeded")]
pytest.register_assert_rewrite("tests.interfaces.cluster")

_WATCHDOG = pytest.StashKey[Watchdog]()
_LIMIT_S = pytest.StashKey[float]()

settings.register_profile(
    "quorumcache", deadline=None, derandomize=True, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("quorumcache")
# Hypothesis would also draw the constants of all imported modules. Then a test would get other examples in another run.
providers.is_local_module_file = lambda _path: False
companions.install()
# Each of these makes Typer print colours into a pipe, and tests compare its text.
for _name in ("GITHUB_ACTIONS", "FORCE_COLOR", "PY_COLORS"):
    os.environ.pop(_name, None)


def pytest_asyncio_loop_factories() -> dict[str, type[VirtualLoop]]:
    return {"virtual": VirtualLoop}


@pytest.fixture(autouse=True, scope="module")
def _time_of_module(request: pytest.FixtureRequest) -> None:
    """Follow the mark `real_time`. A thread that an earlier module left behind does not hold back the clock."""
    CLOCK.jobs = []
    CLOCK.companions = [lambda: True] if request.node.get_closest_marker("real_time") else []


@pytest.fixture(autouse=True)
def _time_of_test(request: pytest.FixtureRequest) -> Iterator[None]:
    is_real = request.node.get_closest_marker("real_time") is not None
    if is_real:
        CLOCK.run(lambda: is_real)
    yield
    is_real = False


@pytest.fixture(autouse=True, scope="module")
def _fork_nodes(request: pytest.FixtureRequest) -> Iterator[None]:
    """Let `LocalCluster` fork its node processes. tests/testing covers its usual way to start them."""
    with pytest.MonkeyPatch.context() as patch:
        if request.path.parent.name != "testing":
            patch.setattr("quorumcache.testing.node_handles._run_module", Forked.run_module)
        yield


@pytest.fixture(autouse=True, scope="module")
def _wait_longer(request: pytest.FixtureRequest) -> Iterator[None]:
    """Let clients wait longer for the last node and for a loader's store, because tests need both. Seeds do not."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.nodeid.startswith(("tests/sim/", "tests/soak/")):
            patch.setattr("quorumcache.driver.runtime.node_connection.STRAGGLERS_WAIT_S", 1.5)
            patch.setattr("quorumcache.driver.loaders.single_flight.KEEP_S_MAX", 1.0)
        yield


@pytest.fixture(autouse=True, scope="session")
def _verify_each_signature_once() -> Iterator[None]:
    """Let the nodes and clients of this process share valid signatures. A bad one raises, so it is never cached."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorumcache.wire.keys.crypto_sign_open", lru_cache(maxsize=2048)(crypto_sign_open))
        yield


@pytest.fixture(autouse=True)
def _driver(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run `Client` on the blocking driver or through an agent, if the test has that parameter."""
    with pytest.MonkeyPatch.context() as patch:
        if "agent" in (way := getattr(request, "param", "loop")):
            use_agents(patch)
        if "blocking" in way:
            use_blocking_driver(patch)
        yield


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    ways = ["blocking"] * is_for_both_drivers(test_id := metafunc.definition.nodeid)
    if is_for_agent(test_id):
        ways += ["agent", *[f"agent-{way}" for way in ways]]
    if ways and inspect.iscoroutinefunction(metafunc.function):
        others = [pytest.param(way, marks=pytest.mark.thorough) for way in ways]
        metafunc.parametrize("_driver", ["loop", *others], indirect=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    for what in ("vectors", "scenarios"):
        parser.addoption(f"--update-{what}", action="store_true", help=f"rewrite the golden files in tests/{what}")


def pytest_configure(config: pytest.Config) -> None:
    worker = os.environ.get("PYTEST_XDIST_WORKER", "")
    if worker:
        # Each worker has its own ports. Otherwise another worker could take a free port before the test listens there.
        first, last = map(int, (os.environ.get("QUORUMCACHE_PORTS") or "12000-21999").split("-"))
        count = (last + 1 - first) // int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        first += count * int(worker.removeprefix("gw"))
        os.environ["QUORUMCACHE_PORTS"] = f"{first}-{first + count - 1}"
    config.stash[_WATCHDOG] = Watchdog()


def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> None:
    if not item.config.getoption("usepdb") and not pytest_timeout.is_debugging():
        item.stash[_LIMIT_S] = settings.timeout
        item.config.stash[_WATCHDOG].guard(item.nodeid, settings.timeout)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    # After a failure, pytest and pytest-timeout have cancelled their timers.
    if _LIMIT_S in item.stash:
        item.config.stash[_WATCHDOG].guard(item.nodeid, item.stash[_LIMIT_S])
    try:
        return (yield)
    finally:
        item.config.stash[_WATCHDOG].release()


def pytest_enter_pdb(config: pytest.Config) -> None:
    config.stash[_WATCHDOG].release()


def _compile_own_share(config: pytest.Config) -> None:
    """Import a share of the test files first. Otherwise every worker would compile every file in a fresh clone."""
    if hasattr(config, "workerinput") and config.args == ["tests"]:
        paths = sorted(config.rootpath.glob("tests/**/test_*.py"))
        paths = [path for path in paths if not config.hook.pytest_ignore_collect(collection_path=path, config=config)]
        for path in paths[int(config.workerinput["workerid"].removeprefix("gw")) :: config.workerinput["workercount"]]:
            with contextlib.suppress(Exception, pytest.skip.Exception):  # The collection reports it again.
                importlib.import_module(".".join(path.relative_to(config.rootpath).with_suffix("").parts))


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    # Otherwise each full garbage collection would walk through all modules and tests.
    gc.disable()
    try:
        _compile_own_share(session.config)
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    is_checked = call.when == "teardown" and item.path.name != "test_bugs_in_core.py"  # That file plants bugs.
    if is_checked and re.search(r"because of a bug(, and is opened again|\. Please report it)", report.caplog):
        report.outcome, report.longrepr = "failed", "A client or a session met an unexpected exception: see the log."
    return report
