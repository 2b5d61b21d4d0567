"""Starts the servers that quorumcache is compared with, and their clients. `python -m bench headline` measures them.

- Redis: one server without TLS, which stores nothing on disk.
- Replicated Redis: a server and three replicas, with TLS. Each write is sent together with `WAIT 2`.
- etcd: three members with TLS, and files in a temporary directory. The client speaks gRPC, and reads linearizably.

Only quorumcache tolerates lying nodes, and it runs twice: in memory like Redis, and with SQLite's durability `power`
like etcd.
"""

import asyncio
import contextlib
import importlib.util
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.cluster import free_ports, running_cluster
from bench.delays import Route, running_proxy
from bench.hotpath import VALUE
from quorumcache.client import Client, SyncClient
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.config.files import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.wire.keys import SigningKey

Operation = Callable[[str], Awaitable[object]]
#: The get and the set of a client.
Pair = tuple[Operation, Operation]
START_S: Final = 15.0
ETCD_ADVICE: Final = "needs etcd and its client. On Debian: apt-get install etcd-server openssl; pip install aetcd"


class Calls(NamedTuple):
    """The calls of one client, each with a key. `add` adds 1, without losing a concurrent change."""

    get: Callable[[str], Any]
    set: Callable[[str], Any]
    add: Callable[[str], Any]


#: Connects a blocking client. It can go to another process by pickle.
Connect = Callable[[contextlib.ExitStack], Calls]


class Side(NamedTuple):
    """The clients of one system."""

    tasks: Calls
    connect: Connect
    connect_to_agent: Connect | None = None


def has_etcd() -> bool:
    return bool(shutil.which("etcd") and shutil.which("openssl") and importlib.util.find_spec("aetcd"))


@contextlib.contextmanager
def running(*commands: list[str]) -> Iterator[list[int]]:
    """Run processes while the block runs, and yield their ids. If one ends by itself, print its output."""
    with contextlib.ExitStack() as stack:
        pids = []
        for command in commands:
            log = stack.enter_context(tempfile.TemporaryFile())
            process = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT)
            stack.callback(_end, process, log)
            pids.append(process.pid)
        yield pids


def _end(process: subprocess.Popen[bytes], log: Any) -> None:
    if process.poll() == -signal.SIGKILL:
        print(f"process {process.pid} was killed", file=sys.stderr)
        return
    if process.poll() is not None:
        log.seek(0)
        print(f"{process.args!r} ended by itself: {log.read()[-2000:].decode(errors='replace')}", file=sys.stderr)
        return
    process.terminate()
    try:
        process.wait(5)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait(5)


async def until_it_answers(what: str, ask: Callable[[], Awaitable[object]], wrong: type[Exception]) -> None:
    """Repeat `ask` while it raises `wrong`. End the program if that lasts for more than `START_S` seconds."""
    end_s = time.monotonic() + START_S
    while True:
        try:
            await ask()
            return
        except wrong as error:
            if time.monotonic() > end_s:
                raise SystemExit(f"{what} did not answer within {START_S:.0f} s: {error}") from error
            await asyncio.sleep(0.1)


@contextlib.asynccontextmanager
async def quorumcache_pair(signed: SignedConfiguration, writer: SigningKey) -> AsyncIterator[Pair]:
    """Connect to a running cluster."""
    async with await Client.connect(signed, key=writer) as client:

        async def put(key: str) -> None:
            await client.set(key, VALUE)

        yield client.get, put


@contextlib.asynccontextmanager
async def redis_pair() -> AsyncIterator[Pair]:
    """Start one Redis server, and connect redis-py to it."""
    with tempfile.TemporaryDirectory(prefix="quorumcache-bench-") as place:
        async with redis_side(place, 0) as side:
            yield side.tasks.get, side.tasks.set


def _quorumcache_calls(client: Client | SyncClient) -> Calls:
    return Calls(client.get, lambda key: client.set(key, VALUE), lambda key: client.counter(key).add())


def _own_client(signed: SignedConfiguration, seed: bytes, stack: contextlib.ExitStack) -> Calls:
    return _quorumcache_calls(stack.enter_context(SyncClient(signed, key=SigningKey(seed))))


def _client_of_agent(path: Path, stack: contextlib.ExitStack) -> Calls:
    return _quorumcache_calls(stack.enter_context(SyncClient(agent=path)))


@contextlib.asynccontextmanager
async def running_agent(signed: SignedConfiguration, writer: SigningKey, place: str) -> AsyncIterator[Path]:
    """Run `quorumcache agent`, and yield its socket."""
    cluster, key, path = (Path(place, name) for name in ("cluster.toml", "writer.key", "agent.sock"))
    cluster.write_text(to_toml(signed), encoding="utf-8")
    write_key_file(key, writer, role="writer")
    options = map(str, ("--cluster", cluster, "--key", key, "--socket", path))
    with running([sys.executable, "-m", "quorumcache.cli", "agent", *options]):
        await until_it_answers("quorumcache agent", partial(asyncio.to_thread, path.stat), FileNotFoundError)
        yield path


@contextlib.contextmanager
def _far(port: int, distance_ms: int) -> Iterator[int]:
    """Yield a port that leads to `port` with this round trip."""
    far_port = free_ports(1)[0] if distance_ms else port
    with running_proxy([Route(far_port, port, distance_ms / 1000)]) if distance_ms else contextlib.nullcontext():
        yield far_port


def _certificate(place: str) -> tuple[str, str]:
    """Make a certificate for 127.0.0.1 that signs itself. Return its file and the file of its key."""
    files = f"{place}/peer.crt", f"{place}/peer.key"
    words = "openssl req -x509 -nodes -days 1 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=peer"
    more = ["-addext", "subjectAltName=IP:127.0.0.1", "-out", files[0], "-keyout", files[1]]
    subprocess.run([*words.split(), *more], check=True, capture_output=True)
    return files


def _redis_calls(replicas: int, client: Any) -> Calls:
    if not replicas:
        return Calls(client.get, lambda key: client.set(key, VALUE), client.incr)
    return Calls(
        client.get,
        lambda key: client.pipeline(transaction=False).set(key, VALUE).wait(2, 0).execute(),
        lambda key: client.pipeline(transaction=False).incr(key).wait(2, 0).execute(),
    )


def _blocking_redis(replicas: int, options: dict[str, Any], stack: contextlib.ExitStack) -> Calls:
    import redis

    return _redis_calls(replicas, stack.enter_context(redis.Redis(**options)))


@contextlib.asynccontextmanager
async def redis_side(place: str, replicas: int, distance_ms: int = 0) -> AsyncIterator[Side]:
    """Start Redis. With replicas, all connections use TLS, and a set waits for two of them."""
    import redis
    import redis.asyncio

    ports, options = free_ports(1 + replicas), dict[str, Any](host="127.0.0.1")
    server = ["redis-server", "--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0"]
    if replicas:
        certificate, key = _certificate(place)
        server += ["--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", certificate]
        server += ["--port", "0", "--tls-replication", "yes", "--tls-auth-clients", "no"]
        options |= {"ssl": True, "ssl_ca_certs": certificate}
    listen, follow = "--tls-port" if replicas else "--port", ["--replicaof", "127.0.0.1", str(ports[0])]
    commands = [
        [*server, listen, str(port), "--dir", tempfile.mkdtemp(dir=place), *(follow if port != ports[0] else ())]
        for port in ports
    ]

    with running(*commands), _far(ports[0], distance_ms) as port:
        async with redis.asyncio.Redis(port=port, **options) as client:
            calls = _redis_calls(replicas, client)
            await until_it_answers("redis-server", lambda: calls.set("first"), redis.RedisError)
            yield Side(calls, partial(_blocking_redis, replicas, options | {"port": port}))


class Etcd(NamedTuple):
    """The address of etcd's leader, its certificate, and the process ids and addresses of all members."""

    address: str
    certificate: bytes
    pids: list[int]
    members: tuple[str, ...] = ()


@contextlib.contextmanager
def running_etcd(place: str) -> Iterator[Etcd]:
    """Run three members of etcd, with their files in `place`."""
    import grpc
    from aetcd import rpc

    addresses, (certificate, key) = [f"127.0.0.1:{port}" for port in free_ports(6)], _certificate(place)
    urls = [f"https://{address}" for address in addresses]
    common = ["etcd", "--initial-cluster", ",".join(f"m{i}={urls[3 + i]}" for i in range(3)), "--log-level", "error"]
    common += ["--cert-file", certificate, "--key-file", key, "--peer-auto-tls"]
    members = [
        [
            *(*common, "--name", f"m{i}", "--data-dir", f"{place}/m{i}"),
            *("--listen-client-urls", urls[i], "--advertise-client-urls", urls[i]),
            *("--listen-peer-urls", urls[3 + i], "--initial-advertise-peer-urls", urls[3 + i]),
        ]
        for i in range(3)
    ]
    trusted = Path(certificate).read_bytes()
    trust = grpc.ssl_channel_credentials(trusted)

    def is_leader(address: str) -> bool:
        with grpc.secure_channel(address, trust) as channel:
            status = rpc.MaintenanceStub(channel).Status(rpc.StatusRequest(), timeout=START_S, wait_for_ready=True)
            return bool(status.leader == status.header.member_id)

    with running(*members) as pids:
        (leader,) = filter(is_leader, addresses[:3])
        yield Etcd(leader, trusted, pids, tuple(addresses[:3]))


def _etcd_calls(channel: Any, timeout_s: float | None = None) -> tuple[Any, Any]:
    from aetcd import rpc

    stub = rpc.KVStub(channel)
    return (
        lambda name: stub.Range(rpc.RangeRequest(key=name.encode()), timeout=timeout_s),
        lambda name: stub.Put(rpc.PutRequest(key=name.encode(), value=VALUE), timeout=timeout_s),
    )


async def etcd_client(etcd: Etcd, stack: contextlib.AsyncExitStack, timeout_s: float | None = None) -> Pair:
    """Connect a separate client. `timeout_s` limits each call."""
    import grpc

    own_connection = [("grpc.use_local_subchannel_pool", 1)]  # By default, the channels of a process share one.
    channel = grpc.aio.secure_channel(etcd.address, grpc.ssl_channel_credentials(etcd.certificate), own_connection)
    await stack.enter_async_context(channel)
    await asyncio.wait_for(channel.channel_ready(), START_S)
    return _etcd_calls(channel, timeout_s)


def _etcd_increment(read: Any, found: Any) -> Any:
    """Return a compare-and-swap. A failed one returns the present value, which saves the next one a read."""
    from aetcd import rpc

    revision, count = next(((each.mod_revision, int(each.value)) for each in found.kvs), (0, 0))
    same = rpc.Compare(key=read.key, target=rpc.Compare.MOD, mod_revision=revision)
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=read.key, value=b"%d" % (count + 1)))
    return rpc.TxnRequest(compare=[same], success=[put], failure=[rpc.RequestOp(request_range=read)])


def _blocking_etcd(address: str, certificate: bytes, stack: contextlib.ExitStack) -> Calls:
    import grpc
    from aetcd import rpc

    channel = stack.enter_context(grpc.secure_channel(address, grpc.ssl_channel_credentials(certificate)))
    stub = rpc.KVStub(channel)

    def add(name: str) -> None:
        found = stub.Range(read := rpc.RangeRequest(key=name.encode()))
        while not (reply := stub.Txn(_etcd_increment(read, found))).succeeded:
            found = reply.responses[0].response_range

    return Calls(*_etcd_calls(channel), add)


@contextlib.asynccontextmanager
async def etcd_side(place: str, distance_ms: int = 0) -> AsyncIterator[Side]:
    """Start etcd. The clients talk to its leader."""
    import grpc
    from aetcd import rpc

    async def add(stub: Any, name: str) -> None:
        found = await stub.Range(read := rpc.RangeRequest(key=name.encode()))
        while not (reply := await stub.Txn(_etcd_increment(read, found))).succeeded:
            found = reply.responses[0].response_range

    with contextlib.ExitStack() as stack:
        etcd = await asyncio.to_thread(lambda: stack.enter_context(running_etcd(place)))
        port = stack.enter_context(_far(int(etcd.address.split(":")[1]), distance_ms))
        address = f"127.0.0.1:{port}"
        async with grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(etcd.certificate)) as channel:
            calls = Calls(*_etcd_calls(channel), partial(add, rpc.KVStub(channel)))
            yield Side(calls, partial(_blocking_etcd, address, etcd.certificate))


@contextlib.asynccontextmanager
async def all_sides(tls: bool) -> AsyncIterator[dict[str, Side]]:
    """Start quorumcache and all its peers."""
    async with contextlib.AsyncExitStack() as stack:
        place = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumcache-bench-"))

        async def ours(storage: str) -> Side:
            signed, writer, _ = stack.enter_context(running_cluster(tls=tls, storage=storage))
            client = await stack.enter_async_context(Client(signed, key=writer))
            agent = await stack.enter_async_context(running_agent(signed, writer, tempfile.mkdtemp(dir=place)))
            own = partial(_own_client, signed, writer.seed)
            return Side(_quorumcache_calls(client), own, partial(_client_of_agent, agent))

        yield {
            "quorumcache in memory": await ours("memory"),
            "Redis": await stack.enter_async_context(redis_side(place, 0)),
            "replicated Redis": await stack.enter_async_context(redis_side(tempfile.mkdtemp(dir=place), 3)),
            "quorumcache on disk": await ours("sqlite-power"),
            "etcd": await stack.enter_async_context(etcd_side(place)),
        }
