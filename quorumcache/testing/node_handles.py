"""Controls one running node of a local cluster, in this process or in a process of its own."""

import asyncio
import contextlib
import json
import signal
import subprocess
import sys
from typing import Any, Final, cast

from quorumcache.child_python import command_for
from quorumcache.errors import QuorumCacheError
from quorumcache.node import RunningNode
from quorumcache.telemetry.node_status import NodeStatus
from quorumcache.testing.byzantine import LyingNode

START_S_MAX: Final = 30.0
STOP_S_MAX: Final = 5.0
PIPE_LINE_BYTES_MAX: Final = 1 << 22


class InsideNode:
    """A node in this process."""

    def __init__(self, node: RunningNode) -> None:
        self.node = node

    async def status(self) -> NodeStatus:
        return self.node.status()

    async def lies_told(self) -> int:
        return self.node.lies_told if isinstance(self.node, LyingNode) else 0

    async def behave(self, behaviour: str) -> None:
        assert isinstance(self.node, LyingNode)
        self.node.behave(behaviour)

    async def kill(self) -> None:
        await self.node.stop()

    async def stop(self) -> None:
        await self.node.stop()


class ProcessNode:
    """A node in a process of its own. The process ends when its standard input is closed."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.pid = process.pid
        self._process = process
        self._turn = asyncio.Lock()
        self.is_paused = self._may_lie = False
        self._told = 0

    @classmethod
    async def start(cls, job: dict[str, Any], *, lying: bool) -> ProcessNode:
        module = "byzantine_node" if lying else "node_process"
        running = cls(await _run_module(f"quorumcache.testing.{module}"))
        running._may_lie = lying
        try:
            async with asyncio.timeout(START_S_MAX):
                await running._ask(job)
        except TimeoutError:
            await running.kill()
            raise TimeoutError(f"a node did not start within {START_S_MAX:.0f} s. Is the machine overloaded?") from None
        except BaseException:
            await running.kill()
            raise
        return running

    def send(self, number: int) -> None:
        self._process.send_signal(number)
        self.is_paused = number == signal.SIGSTOP

    async def lies_told(self) -> int:
        """Return the process's count, or the last known one if the process is paused or has died."""
        if self._may_lie and not self.is_paused:
            with contextlib.suppress(QuorumCacheError, TimeoutError):
                async with asyncio.timeout(STOP_S_MAX):
                    self._told = (await self.status())["lying"]["told"]
        return self._told

    async def status(self) -> NodeStatus:
        return cast("NodeStatus", await self._ask({"command": "status"}))

    async def behave(self, behaviour: str) -> None:
        await self._ask({"command": "behave", "behaviour": behaviour})

    async def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._ended()

    async def stop(self) -> None:
        """Let the process end by itself. Kill it if that takes longer than `STOP_S_MAX`."""
        if sys.platform != "win32":
            with contextlib.suppress(ProcessLookupError):
                # A paused process would not notice that its input was closed.
                self.send(signal.SIGCONT)
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            async with asyncio.timeout(STOP_S_MAX):
                await self._ended()
        except TimeoutError:
            await self.kill()

    async def _ended(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        # Do not use communicate(), because another call may be reading. The rest of the output is not needed.
        await self._process.wait()
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            await self._process.stdin.wait_closed()

    async def _ask(self, command: dict[str, Any]) -> dict[str, Any]:
        # Finish the exchange even if the caller is cancelled. Otherwise the next command would get this one's answer.
        line = await asyncio.shield(self._exchange(command))
        if not line:
            raise QuorumCacheError(f"the node process {self.pid} has ended; its standard error says why")
        answer: dict[str, Any] = json.loads(line)
        if "error" in answer:
            raise QuorumCacheError(f"the node process {self.pid} says: {answer['error']}")
        return answer

    async def _exchange(self, command: dict[str, Any]) -> bytes:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        async with self._turn:
            try:
                self._process.stdin.write(json.dumps(command).encode() + b"\n")
                await self._process.stdin.drain()
                return await self._process.stdout.readline()
            except BrokenPipeError, ConnectionResetError:
                return b""


async def _run_module(module: str) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    group: dict[str, Any] = {}
    if sys.platform == "win32":  # Elsewhere, the node leaves its parent's process group by itself.
        group = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    return await asyncio.create_subprocess_exec(
        *command_for(module), stdin=pipe, stdout=pipe, limit=PIPE_LINE_BYTES_MAX, **group
    )
