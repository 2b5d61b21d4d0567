"""The main loop of the Lua worker: it compiles and runs one script at a time, until the gateway ends.

The worker has no time limit of its own. The gateway kills it (gateway/redis/lua/process.py).
"""

import errno
import os
import random
import socket
import sys
import threading
from contextlib import closing
from typing import Any

from quorumcache.gateway.lua_worker import confinement
from quorumcache.gateway.lua_worker.messages import (
    Command,
    Done,
    Failed,
    Reply,
    ScriptFrames,
    Stop,
    decode_order,
    framed,
)


def main() -> None:
    """Serve the gateway that started this process. The first message says whether the worker is ready."""
    link = _link()
    try:
        from quorumcache.gateway.lua_worker import interpreter
    except ImportError as error:
        advice = "run pip install 'quorumcache[scripts]' on the gateway's machine"
        link.sendall(framed(Failed(f"ERR scripts need {error.name}: {advice}")))
        return
    try:
        confinement.leave_file_system()
        threading.Thread(target=_end_with_gateway, daemon=True).start()
        confinement.limit_resources()
    except (OSError, RuntimeError, ValueError) as problem:
        link.sendall(framed(Failed(f"ERR the Lua worker cannot start: {problem}")))
        return
    link.sendall(framed(Done(None)))
    take = ScriptFrames(link.recv).take

    def ask(command: Command) -> Any:
        try:
            link.sendall(framed(command))
            answer = decode_order(take())
        except MemoryError:
            os._exit(errno.ENOMEM)  # A part of a message may be lost.
        if type(answer) is Stop:
            raise interpreter.Stopped
        assert type(answer) is Reply
        return answer.value

    needs_seed = True
    while True:
        with closing(interpreter.Interpreter(ask)) as fresh:  # Made in advance, so that the gateway need not wait.
            if needs_seed:
                fresh.seed(random.getrandbits(31))
            order = decode_order(take())
            # After the same script's seed, all workers would give later scripts the same numbers.
            needs_seed, report = b"randomseed" in order.source, fresh.obey(order)
            del order  # Its arguments may be large.
        if report is not None:
            link.sendall(framed(report))


def _link() -> socket.socket:
    """Return the socket to the gateway. The first line of standard input names it."""
    name = sys.stdin.buffer.readline()
    if sys.platform == "win32":
        return socket.fromshare(bytes.fromhex(name.decode()))
    return socket.socket(fileno=int(name))


def _end_with_gateway() -> None:
    """End this process when its standard input ends, which happens even if the gateway is killed.

    lupa releases the GIL while Lua runs, so this thread also ends an endless script.
    """
    os.read(0, 1)
    os._exit(0)
