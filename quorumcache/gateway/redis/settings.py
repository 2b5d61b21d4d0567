"""The settings of a Redis gateway: its address, password, databases and limits."""

import socket
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from quorumcache.errors import Misuse
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.redis_store.executor.eviction import POLICIES
from quorumcache.redis_store.executor.executor import STEP_S_MAX

SCRIPT_S_RANGE: Final = (0.1, 60.0)


@dataclass(frozen=True)
class Settings:
    """Settings of a Redis gateway.

    Raises Misuse if other machines could connect without a password or without TLS.
    """

    host: str = "127.0.0.1"
    #: None for no TCP port, and 0 for any free one.
    port: int | None = 6379
    #: The password for AUTH.
    password: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None
    #: Database number -> its namespaces. If empty, databases 0 to 15 share the cluster's first namespace of each type,
    #: and their keys have different prefixes there.
    databases: Mapping[int, DatabaseNames] = field(default_factory=dict)
    #: Key prefix -> the namespaces for those keys of database 0 that begin with it.
    prefixes: Mapping[bytes, DatabaseNames] = field(default_factory=dict)
    #: How long a command may wait for the cluster: for one round of its operations, or for its job in the executor.
    #: Far from the nodes, a job may also wait four times as long for its turn at a contended key.
    timeout_s: float = STEP_S_MAX
    #: The time after which an idle connection is closed; 0 for never.
    idle_s: float = 0.0
    connections_max: int = 10_000
    #: The memory of all requests that are incomplete or have not run yet.
    requests_bytes_max: int = 256 << 20
    #: The memory of published messages that one slow subscriber has not read.
    output_bytes_max: int = 32 << 20
    #: The memory of all replies that slow clients have not read.
    replies_bytes_max: int = 256 << 20
    #: How long a client may read nothing while replies wait for it.
    output_s_max: float = 60.0
    #: One of `POLICIES`.
    maxmemory_policy: str = POLICIES[0]
    #: If False, pipelines of bulk work keep only the order of commands with the same key, which takes less work.
    orders_pipelines: bool = True
    #: The path of a Unix socket, which only this user can connect to.
    unix_socket: Path | None = None
    #: The processor time of one run of a Lua script, and again that of its commands. All clients wait meanwhile.
    script_s_max: float = 2.0
    #: If False, EVAL and SCRIPT are refused, and no Lua worker starts.
    scripts: bool = True
    #: The memory for copies of the strings that GET has read. Nodes confirm a copy before each use. 0 for no copies.
    copies_bytes_max: int = 64 << 20
    #: If False, the error UNAVAILABLE never begins with LOADING, after which libraries try again.
    says_loading: bool = True

    def __post_init__(self) -> None:
        if self.maxmemory_policy not in POLICIES:
            raise Misuse(f"there is no policy {self.maxmemory_policy[:80]!r}: choose one of {', '.join(POLICIES)}")
        if not SCRIPT_S_RANGE[0] <= self.script_s_max <= SCRIPT_S_RANGE[1]:
            raise Misuse("the time limit of scripts has to be between {:g} and {:g} seconds".format(*SCRIPT_S_RANGE))
        if self.copies_bytes_max < 0:
            raise Misuse("the memory for copies has to be 0 or more")
        if self.port is None and self.unix_socket is None:
            raise Misuse("the gateway needs a port or a Unix socket")
        if self.password == "":
            raise Misuse("an empty password is not allowed: give another, or leave it out")
        if self.port is not None and not is_loopback(self.host) and (self.password is None or self.tls is None):
            raise Misuse(
                f"other machines can reach {self.host}, and everybody who connects can write with your key: protect "
                "the gateway with a password and TLS (--password-file, --tls-cert and --tls-key)"
            )


@dataclass(frozen=True)
class Worker:
    """One of the `count` processes of a gateway. Their parent listens, and hands out the connections."""

    #: From 0 to `count` - 1.
    number: int
    count: int
    #: The parent sends each new connection's descriptor over this socket, together with one byte of data. The parent
    #: closes the socket to stop the worker.
    channel: socket.socket
    #: The parent's TCP port, or 0.
    port: int
    #: The directory in which the workers share their Lua scripts.
    scripts: Path


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach the address."""
    if host == "localhost":
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False
