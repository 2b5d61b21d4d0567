"""Gives a test's cluster to the clients that take theirs from the environment.

Modules keep clients, cached functions and handles over many tests, so these objects have to stay. They all reach the
cluster through three others: the connection, the thread of a `SyncClient`, and the couriers of outboxes. A redirect
turns those three into proxies, and each test gets fresh objects behind them.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import re
import secrets
import shutil
import sys
import tempfile
from collections.abc import Coroutine, Mapping
from contextlib import ExitStack, suppress
from hashlib import blake2b
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NoReturn, Self, cast
from weakref import WeakKeyDictionary

from quorumcache.client.connecting import VARIABLES, load_cluster
from quorumcache.client.environment import FOLLOWERS, HIDDEN_VARIABLE, REDIRECTS, is_in_environment
from quorumcache.client.near_cache import NearCache
from quorumcache.client.outbox.courier import Courier
from quorumcache.client.outbox.couriers import Couriers, InLoop
from quorumcache.client.sync.dispatcher import Dispatcher
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.core.config import Configuration, NamespaceInfo, NodeInfo, SignedConfiguration, WriterInfo, to_toml
from quorumcache.core.config.model import EXACT
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.runners import DirectRunner
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.runtime.node_connection import NodeConnection
from quorumcache.driver.values.keyring import Keyring
from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.files.data_keys import DataKeys, write_data_keys
from quorumcache.files.founding import CLUSTER_FILE, KEYS_DIRECTORY, NAMESPACES
from quorumcache.files.key_files import read_key_file, write_key_file
from quorumcache.redis_store.large_values import LargeValues
from quorumcache.wire.keys import SigningKey

#: How long the end of a test waits for a client in the event loop of another thread.
CLOSE_S_MAX: Final = 30.0
_PREFIX: Final = "quorumcache-test-"
#: The value of the cluster's variable while no cluster has files. Commands show it in their errors.
_NO_FILE: Final = f"{_PREFIX}without-a-cluster-fixture"
#: Finds the paths that redirects make. A real cluster's path may contain `_PREFIX` too.
_OWN_PATH: Final = re.compile(rf"{_PREFIX}[0-9a-f]{{16}}\b|{_NO_FILE}")
#: Clients find it there. In a variable, it would also reach the commands that name another cluster.
_KEY_FILE: Final = Path(KEYS_DIRECTORY, "writer-default.key")
_NO_CLUSTER: Final = (
    "this client works only under sim.check and the fixtures quorumcache_sync_cluster and quorumcache_cluster"
)
_NO_KEY: Final = SigningKey(bytes(32))
#: They protect only the data of tests.
_DATA_KEYS: Final = DataKeys([bytes(32)], names=bytes(32))


class Redirect:
    """Leads clients to the cluster `signed` between `begin` and `end`. The one without a cluster is outside tests."""

    def __init__(
        self,
        signed: SignedConfiguration | None = None,
        writers: Mapping[str, SigningKey] = MappingProxyType({}),
        nodes_loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """`nodes_loop`: the event loop of the nodes, if the test runs in it too."""
        self._signed, self._nodes_loop = signed, nodes_loop
        self._key = writers.get("default") or next(iter(writers.values()), _NO_KEY)
        self._directory = Path(tempfile.gettempdir(), _PREFIX + secrets.token_hex(8))
        #: The arguments `cluster` and `agent` that count as coming from the environment.
        self._places = set(os.environ.get(HIDDEN_VARIABLE, "").splitlines())
        #: The object behind each proxy, for each simulated process.
        self._targets: WeakKeyDictionary[_Proxy, dict[object, Any]] = WeakKeyDictionary()
        #: The clients that a test has made. If it drops one without closing it, `end` does that.
        self._kept: list[object] = []
        self._files: dict[str, str] = {}
        self._undo = ExitStack()
        self._is_for_a_test = False

    def pause_outboxes(self) -> None:
        """Stop the deliveries to the previous cluster, whose changes must not go to this one."""
        parts = [part for follower in list(FOLLOWERS.values()) for part in list(follower.parts)]
        for each in (*parts, *_current()._all_targets()):
            if isinstance(each, Couriers):
                _stop_deliveries(each)

    def begin(self) -> Self:
        """Redirect the existing clients, those that are made later, and those of subprocesses."""
        self.pause_outboxes()
        self._is_for_a_test = True
        self._undo.callback(shutil.rmtree, self._directory, ignore_errors=True)
        self._files = self._write_files()
        self.set_variables()
        _close_backends()
        for connection, follower in list(FOLLOWERS.items()):
            if not isinstance(connection, _Proxy):
                self._take_over(connection, list(follower.parts))
        REDIRECTS.append(self)
        self._refit_all()
        return self

    def end(self) -> None:
        """Close the connections to this cluster, and give each client its previous one."""
        try:
            self._close_clients()
        finally:
            for couriers in (each for each in self._all_targets() if isinstance(each, Couriers)):
                couriers.directories.clear()  # A later fork must not deliver them.
            REDIRECTS.remove(self)
            self._undo.close()
            self._targets.clear()
            self._kept.clear()
            _current()._refit_all()

    # --- called by clients ---

    def covers(self, place: object) -> bool:
        """Return whether a client with this argument `cluster` or `agent` is redirected."""
        if self._is_for_a_test and is_in_environment(place):
            return True
        if place is None:
            place = os.environ.get(VARIABLES["cluster"])
        if type(place) is not str or not place:
            return False
        return place in self._places or _OWN_PATH.search(place) is not None

    def new_connection(self) -> tuple[Connection, Keyring | None]:
        """Return a connection that follows all redirects, and its data keys."""
        return cast("Connection", _ConnectionProxy()), _KEYRING

    def adopt(self, connection: Connection, part: object) -> None:
        """Redirect a further part of a client, if its connection is redirected."""
        if isinstance(connection, _Proxy):
            _make_proxy(part)
            if isinstance(part, _Proxy) and self._is_for_a_test:
                self._kept += (connection, part)

    def expect_namespace(self, connection: Connection, name: str) -> None:
        """Let a client without a cluster accept the namespace. It counts as exact, because that allows all calls."""
        if _lacks_cluster(connection):
            known = connection.engine.configuration.namespaces
            if all(info.name != name for info in known):
                connection.engine = _placeholder((*known, NamespaceInfo(name, EXACT)))

    # --- the objects behind the proxies ---

    def target_of(self, proxy: _Proxy) -> Any:
        """Return the object that `proxy` stands for."""
        own, process = self._targets.setdefault(proxy, {}), self._process()
        return own.get(process) or own.setdefault(process, self._new_target(proxy))

    def _all_targets(self) -> list[object]:
        return [target for own in list(self._targets.values()) for target in own.values()]

    def _new_target(self, proxy: _Proxy) -> object:
        if type(proxy) is _ThreadProxy:
            return self._new_thread()
        if type(proxy) is _CouriersProxy:
            return (_OutsideCouriers if self._signed is None else _TemporaryCouriers)(self._directory)
        follower = FOLLOWERS[cast("Connection", proxy)]
        if self._signed is None:
            if follower.connect is None or self._places:  # A subprocess of sim.check has places to stay away from.
                return _NoConnection(_placeholder(), _NO_CLUSTER)
            try:
                connection, follower.keyring = follower.connect()
            except QuorumCacheError as error:
                return _NoConnection(_placeholder(), f"{_NO_CLUSTER}: {error}")
            return connection
        key = follower.key
        if key is None or not self._signed.configuration.is_client(key.public):
            key = self._key
        engine = Engine(self._signed, key, compress=False, cluster_file=None, verifies=follower.verifies)
        return NodeConnection(engine, *follower.limits)

    def _new_thread(self) -> Any:
        return _GuardedThread(self._nodes_loop)

    def _process(self) -> object:
        """Return the simulated process of the caller. Real ones need no name, because clients follow forks."""
        return None

    # --- the change from one cluster to another ---

    def _take_over(self, connection: Connection, parts: list[object]) -> None:
        """Redirect a client of a real cluster until `end`."""
        self._undo.callback(_refit_parts, connection)
        for part in (*parts, connection):
            self._undo.callback(object.__setattr__, part, "__class__", type(part))
            _make_proxy(part)

    def _refit_all(self) -> None:
        for connection in list(FOLLOWERS):
            if isinstance(connection, _Proxy):
                _refit_parts(connection)

    def set_variables(self) -> None:
        """Give subprocesses this cluster, in place of those that the environment names at the moment."""
        self._places |= {*_current()._places, *os.environ.values()}
        hidden = "\n".join(sorted(filter(_leads_to_a_cluster, self._places)))
        wanted: dict[str, str | None] = {VARIABLES["cluster"]: _NO_FILE, HIDDEN_VARIABLE: hidden}
        if self._files:
            wanted |= {name: self._files.get(option) for option, name in VARIABLES.items()}
        for name, text in wanted.items():
            self._undo.callback(_set_variable, name, os.environ.get(name))
            _set_variable(name, text)

    def _write_files(self) -> dict[str, str]:
        """Write the cluster's files for subprocesses, and return their paths by option."""
        assert self._signed is not None
        self._directory.mkdir(mode=0o700)
        files = {"cluster": self._directory / CLUSTER_FILE}
        files["cluster"].write_text(to_toml(self._signed), encoding="utf-8")
        (self._directory / KEYS_DIRECTORY).mkdir(mode=0o700)
        write_key_file(self._directory / _KEY_FILE, self._key, role="writer")
        if any(info.encryption == "client" for info in self._signed.configuration.namespaces):
            write_data_keys(files.setdefault("data_keys", self._directory / "data.keys"), _DATA_KEYS)
        return {option: str(path) for option, path in files.items()}

    def _close_clients(self) -> None:
        _close_backends()
        self.pause_outboxes()
        targets = self._all_targets()
        for each in targets:
            if isinstance(each, Connection) and each.engine.has_begun:
                _finish(each.close(), each.engine.loop)
        for thread in (each for each in targets if isinstance(each, LoopThread)):
            thread.end()


class _Proxy:
    """Passes all attributes on to the object of the present redirect. Its own stay untouched for later."""

    def __getattribute__(self, name: str) -> Any:
        return type(self) if name == "__class__" else getattr(_current().target_of(self), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(_current().target_of(self), name, value)


class _ConnectionProxy(_Proxy):
    pass


class _ThreadProxy(_Proxy):
    pass


class _CouriersProxy(_Proxy):
    pass


def _make_proxy(part: object) -> None:
    if isinstance(part, Connection):
        object.__setattr__(part, "__class__", _ConnectionProxy)
    elif isinstance(part, Couriers):
        object.__setattr__(part, "__class__", _CouriersProxy)
    elif not isinstance(part, Operations | Dispatcher | NearCache):  # The simulator has its own class of threads.
        object.__setattr__(part, "__class__", _ThreadProxy)


def _lacks_cluster(connection: Connection) -> bool:
    return isinstance(connection, _Proxy) and isinstance(_current().target_of(connection), _NoConnection)


def _refit_parts(connection: Connection) -> None:
    """Let the objects of a client forget all that they know of the previous cluster."""
    for part in list(FOLLOWERS[connection].parts):
        if isinstance(part, Dispatcher):
            part.drop_drivers()
        elif isinstance(part, NearCache):
            part.clear()
        elif isinstance(part, Operations) and not _lacks_cluster(connection):
            _refit(part)


def _refit(part: Operations) -> None:
    is_redirected = isinstance(part.connection, _Proxy) and _current()._signed is not None
    keyring = _KEYRING if is_redirected else FOLLOWERS[part.connection].keyring
    try:
        part.__dict__ = vars(Operations(part.connection, keyring, part.settings, LargeValues()))
    except QuorumCacheError as error:  # This cluster lacks the namespace. Only a test that uses it has to fail.
        advice = ". Give `namespaces` to sim.check, or to the fixture quorumcache_options" if is_redirected else ""
        part._run_with(DirectRunner(_NoConnection(_placeholder(), f"{error}{advice}"), None))


class _NoConnection(NodeConnection):
    def __init__(self, engine: Engine, reason: str) -> None:
        super().__init__(engine, 0, 1)
        self._reason = reason

    async def open(self, *, is_patient: bool = False) -> NoReturn:
        raise Misuse(self._reason)


class _GuardedThread(LoopThread):
    """Refuses a blocking call that would stop the nodes which have to answer it."""

    def __init__(self, nodes_loop: asyncio.AbstractEventLoop | None) -> None:
        super().__init__()
        self._nodes_loop = nodes_loop

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        if self._nodes_loop is not None and asyncio._get_running_loop() is self._nodes_loop:
            coroutine.close()
            raise Misuse("a blocking call would stop the nodes of quorumcache_cluster: use quorumcache_sync_cluster")
        return super().run(coroutine)


class _TemporaryCouriers(Couriers):
    """Keeps outboxes in `root`. From its own directory, an outbox would deliver a test's changes to a real cluster."""

    def __init__(self, root: Path) -> None:
        super().__init__()
        self._root = root
        self._made: set[str] = set()

    def of(self, directory: str, operations: Operations) -> Courier:
        courier = super().of(self._path_of(directory, operations), operations)
        if directory not in self._made:
            self._root.mkdir(mode=0o700, exist_ok=True)
            courier.file.check(operations.configuration.cluster_id if operations.knows_cluster else None)
            self._made.add(directory)
        return courier

    def _path_of(self, directory: str, operations: Operations) -> str:
        return str(self._root / blake2b(os.fsencode(directory), digest_size=8).hexdigest())


class _OutsideCouriers(_TemporaryCouriers):
    """Serves outside tests. Outboxes use their own directories, or take no changes if the client has no cluster."""

    def of(self, directory: str, operations: Operations) -> Courier:
        courier = super().of(directory, operations)
        if _lacks_cluster(operations.connection):
            vars(courier.intake).update(store=_refuse, store_blocking=_refuse)
        return courier

    def follow_forks(self, in_loop: InLoop | None = None) -> None:
        """Do nothing, because a fork in a test would deliver real changes to the test's cluster."""

    def _path_of(self, directory: str, operations: Operations) -> str:
        return super()._path_of(directory, operations) if _lacks_cluster(operations.connection) else directory


def _refuse(*_: object) -> NoReturn:
    raise Misuse(f"{_NO_CLUSTER}. Elsewhere, set {VARIABLES['cluster']} before it is made")


class _TestKeyring(Keyring):
    is_given = False


def _current() -> Redirect:
    return cast("Redirect", REDIRECTS[-1])


def _stop_deliveries(couriers: Couriers) -> None:
    """End the couriers, and close their files. The next use of an outbox makes another courier."""
    while couriers._couriers:
        courier = couriers._couriers.popitem()[1]
        if courier._task is None or not _finish(courier.stop(), courier._task.get_loop()):
            if courier._task is not None and not courier._task.get_loop().is_closed():
                courier._task.cancel()
            courier.file.close()
            courier.file.thread.stop()


def _finish(work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop) -> bool:
    """Run `work` to its end in `loop`. Return False if this thread cannot wait for that loop."""
    here = asyncio._get_running_loop()
    if loop.is_running() and loop is not here:
        asyncio.run_coroutine_threadsafe(work, loop).result(CLOSE_S_MAX)
    elif here is None and not loop.is_closed():
        loop.run_until_complete(work)
    else:
        work.close()
        return False
    return True


def _close_backends() -> None:
    """Let the backends for Django and Flask make their clients again, so that no outage outlasts its test."""
    shared = getattr(sys.modules.get("quorumcache.frameworks.clients"), "_shared", {})
    for name, (entries, _) in list(shared.items()):
        if entries.twin._operations.connection in FOLLOWERS:
            del shared[name]
            entries.close()


def _placeholder(namespaces: tuple[NamespaceInfo, ...] = NAMESPACES) -> Engine:
    """Return an engine for clients that have no cluster yet. Nobody connects to its nodes."""
    nodes = tuple(NodeInfo(i, f"n{i}", bytes([i + 1]) * 32, f"n{i}.invalid:1") for i in range(4))
    configuration = Configuration(
        cluster_id="none",
        f=1,
        max_skew_us=100_000,
        admins=(b"a" * 32,),
        admins_needed=1,
        nodes=nodes,
        namespaces=namespaces,
        writers=(WriterInfo("default", _NO_KEY.public),),
    )
    return Engine(SignedConfiguration(configuration, ()), _NO_KEY, compress=False, cluster_file=None)


def _leads_to_a_cluster(text: str) -> bool:
    if text.endswith((".toml", ".sock")):  # An agent may start later.
        return True
    with suppress(OSError, ValueError):  # The text is no path.
        return Path(text).is_socket() or Path(text, CLUSTER_FILE).exists()
    return False


def _set_variable(name: str, text: str | None) -> None:
    if text is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = text


def _first_redirect() -> Redirect:
    """Return the redirect outside all tests. In a subprocess of a test, it leads to that test's cluster."""
    file = Path(os.environ.get(VARIABLES["cluster"], ""))
    if not _OWN_PATH.fullmatch(file.parent.name):
        atexit.register(shutil.rmtree, (redirect := Redirect())._directory, ignore_errors=True)
        return redirect
    redirect = Redirect(load_cluster(file)[0], {"default": read_key_file(file.parent / _KEY_FILE, role="writer")})
    redirect._directory = file.parent
    return redirect


_KEYRING: Final = _TestKeyring(_DATA_KEYS)
REDIRECTS.append(_first_redirect())
