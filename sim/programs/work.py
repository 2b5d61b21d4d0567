"""Says which work of nodes and clients pays which of the `Costs`."""

import asyncio
from collections.abc import Mapping
from typing import Any

from aiohttp import WSMessage, WSMsgType

from quorumcache.core import messages as m
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.engine import Engine
from sim.base.crypto import Ledger
from sim.base.patches import Patches
from sim.machines.environment import FastKey
from sim.machines.network import Socket
from sim.machines.process import Process
from sim.machines.processor import keys_in
from sim.programs.cores import Cores
from sim.programs.loop import ProgramLoop


def charge_work(patches: Patches, cores: Cores, clients: Mapping[BaseEngine, str]) -> None:
    """Charge signatures, frames and the operations of `clients`. Call this before `replace_machine`."""
    sign = FastKey.sign
    verify = Ledger.verify
    send = Socket.send
    receive = Socket.receive
    submit = Engine.submit

    def signing(key: FastKey, message: bytes) -> bytes:
        cores.charge("sign_us")
        return sign(key, message)

    def verifying(ledger: Ledger, *arguments: bytes) -> bool:
        cores.charge("verify_us")
        return verify(ledger, *arguments)

    def charge_frame(socket: Socket, data: bytes) -> None:
        cores.charge("client_frame_us" if isinstance(socket.process, ProgramLoop) else "frame_us")
        cores.charge("byte_us", len(data))

    def sending(socket: Socket, kind: WSMsgType, data: bytes) -> None:
        charge_frame(socket, data)
        send(socket, kind, data)

    async def receiving(socket: Socket) -> WSMessage:
        if socket.process.spent_us and socket._inbox:
            await asyncio.sleep(0)  # The time of the previous frame passes first.
        message = await receive(socket)
        charge_frame(socket, message.data or b"")
        return message

    def submitting(engine: Engine, request: r.Request, *token: Any) -> None:
        name = clients.get(engine, "")
        cores.charge("call_us", name=name)
        if isinstance(request, r.WriteSlot | r.ChangeSlot | r.CommitWrites):
            cores.charge("client_write_us", len(request.writes) if isinstance(request, r.CommitWrites) else 1, name)
        submit(engine, request, *token)

    patches.set(FastKey, "sign", signing)
    patches.set(Ledger, "verify", verifying)
    patches.set(Socket, "send", sending)
    patches.set(Socket, "receive", receiving)
    patches.set(Engine, "submit", submitting)


class NodeWork:
    """The requests and the syncs of one life of a node."""

    def __init__(self, cores: Cores, process: Process) -> None:
        self._cores = cores
        self._process = process
        self._has_written = False
        #: When the latest sync begins and ends.
        self._sync_start_s = self._sync_end_s = 0.0

    def charge(self, request: m.Request) -> None:
        """Charge a request, without its frame and signatures."""
        kind, count = keys_in(request)
        self._cores.charge("read_us" if kind == "read" else "write_us", count)
        if kind != "read":
            self._cores.charge("batch_us")
            self._has_written = True

    async def synced(self) -> None:
        """Wait for a sync, if the requests since the last call have written."""
        has_written, self._has_written = self._has_written, False
        if not (has_written and self._cores.costs.sync_us):
            return
        written_s = self._process.time() + self._process.spent_us / 1e6
        if written_s > self._sync_start_s:
            self._sync_start_s = max(written_s, self._sync_end_s)
            self._sync_end_s = self._sync_start_s + self._cores.costs.sync_us / 1e6
            self._cores.work[self._process.name]["sync_us"] += 1
        await asyncio.sleep(self._sync_end_s - self._process.time())
