"""Eight nodes on disk in four zones behind a proxy. Only the commands of the manual start and change them."""

import os
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.delays import Bandwidth, Route, serving
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.net.serving.http_server import free_ports

ROUND_TRIP_S: Final = 0.04
EDGE_MBIT: Final = 10
#: The nodes of the zone behind the slow link.
EDGE: Final = (3, 7)
#: The place of a ninth machine.
SPARE: Final = 8
COMMAND_S_MAX: Final = 400
_CLI: Final = (sys.executable, "-m", "quorumcache.cli")
#: Nodes of the slow zone connect from this address, so that the proxy knows them.
_EDGE_HOST: Final = "127.0.0.2"
_CLI_AT_EDGE: Final = f"""
import runpy, uvloop
class Loop(uvloop.Loop):
    async def sock_connect(self, sock, address):
        sock.bind(("{_EDGE_HOST}", 0))
        await super().sock_connect(sock, address)
uvloop.Loop = Loop
runpy.run_module("quorumcache.cli", run_name="__main__")
"""
_LIAR: Final = """
import functools, sys
from quorumcache.testing import byzantine
byzantine.LyingNode = functools.partial(byzantine.LyingNode, port=int(sys.argv[2]))
byzantine.run_liar(".", key=sys.argv[1], behaviour="forged-value")
"""


class FourZones:
    """The processes of a deployment in `directory`. `stack` ends them."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.directory = directory
        self.to_edge, self.from_edge = Bandwidth(EDGE_MBIT), Bandwidth(EDGE_MBIT)
        self._stack = stack
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._environment = os.environ | {"QUORUMCACHE_CLUSTER": str(directory)}
        ports = free_ports(2 * (SPARE + 1))
        self._routes = [Route(*pair, ROUND_TRIP_S) for pair in zip(ports[::2], ports[1::2], strict=True)]
        self.addresses = [f"127.0.0.1:{route.port}" for route in self._routes]
        proxy, thread = serving(self._routes, self._for_caller), LoopThread()
        thread.run(proxy.__aenter__())
        stack.callback(thread.end, lambda: proxy.__aexit__(None, None, None))

    def _for_caller(self, route: Route, host: str) -> Route:
        is_to_edge = self._routes.index(route) in EDGE
        if is_to_edge == (host == _EDGE_HOST):
            return route
        if is_to_edge:
            return route._replace(forth=self.to_edge, back=self.from_edge)
        return route._replace(forth=self.from_edge, back=self.to_edge)

    def run(self, line: str, *, status: int = 0) -> str:
        """Run a command, check its exit status, and return its output."""
        began_s = time.monotonic()
        done = subprocess.run(
            [*_CLI, *shlex.split(line)],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_S_MAX,
            check=False,
        )
        print(f"$ quorumcache {line}  # {time.monotonic() - began_s:.0f} s\n{done.stdout}{done.stderr}", flush=True)
        assert done.returncode == status
        return done.stdout.strip()

    def change(self, draft: str) -> None:
        """Draft, sign and apply a change."""
        self.run(f"admin {draft} --apply-with keys/admin.key")

    def start(self, name: str, line: str) -> None:
        """Start a server. Its output goes to NAME.log."""
        self._start(name, *_CLI, *shlex.split(line))

    def start_node(self, number: int) -> None:
        """Start the node of this machine."""
        listen = f"127.0.0.1:{self._routes[number].target_port}"
        name = f"n{number}"
        line = f"node --key keys/node-{name}.key --listen {listen} --storage sqlite --data-dir data-{name}"
        program = (sys.executable, "-c", _CLI_AT_EDGE) if number in EDGE else _CLI
        self._start(name, *program, *line.split())

    def break_into(self, number: int) -> None:
        """Replace the process of a node by one that lies."""
        self.kill(name := f"n{number}")
        self._start(name, sys.executable, "-c", _LIAR, f"keys/node-{name}.key", str(self._routes[number].target_port))

    def _start(self, name: str, *command: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(
                command, cwd=self.directory, env=self._environment, stdout=log, stderr=log
            )
        self._stack.callback(self.kill, name)

    def kill(self, name: str) -> None:
        """End a process at once, if it runs."""
        if (process := self._running.pop(name, None)) is not None:
            process.kill()
            process.wait()
