"""Runs commands of this program as child processes, and starts them again if they end.

Each child's standard input is a pipe from this process. The child ends when the pipe closes, so none survives this
process, even if it is killed.
"""

import asyncio
import contextlib
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from quorumcache.child_python import command_for
from quorumcache.cli.output import say
from quorumcache.errors import Misuse
from quorumcache.net.serving.stopping import STOP_S_MAX

#: A child that ends within this time has failed. After START_FAILURES_MAX failures in a row, it is not started again.
FAILED_S: Final = 5.0
START_FAILURES_MAX: Final = 3
RESTART_PAUSE_S: Final = 0.5
LAST_BYTES: Final = 2000


class Children:
    """The child processes of one command. Their output goes to files in the directory `logs`."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._watchers: list[asyncio.Task[None]] = []
        self._restarting: set[str] = set()
        #: Set when a child is not started again, because it failed too often.
        self.troubled = asyncio.Event()
        self.given_up: list[str] = []
        try:
            logs.mkdir(parents=True, exist_ok=True)
        except OSError as problem:
            raise Misuse(f"{logs}: cannot be created: {problem.strerror}") from None

    async def start(self, name: str, arguments: Sequence[str]) -> None:
        """Start a command as the child `name`, and start it again whenever it ends."""
        await self._spawn(name, arguments)
        self._watchers.append(asyncio.create_task(self._watch(name, arguments), name=f"watch over {name}"))

    async def restart(self, name: str) -> None:
        """Ask the child `name` to end, and wait until it has. It is then started again."""
        process = self._processes[name]
        assert process.stdin is not None
        self._restarting.add(name)
        process.stdin.close()
        await self._ended(process)

    async def stop(self) -> None:
        """Ask all children to end, and wait until they have."""
        for watcher in self._watchers:
            watcher.cancel()
        await asyncio.gather(*self._watchers, return_exceptions=True)
        for process in self._processes.values():
            assert process.stdin is not None
            process.stdin.close()
        await asyncio.gather(*(self._ended(process) for process in self._processes.values()))
        self._processes.clear()

    def last_log_line(self, name: str) -> str:
        """Return the last line in a child's log."""
        try:
            with self._log(name).open("rb") as file:
                file.seek(max(0, file.seek(0, 2) - LAST_BYTES))
                lines = file.read().decode(errors="replace").strip().splitlines()
        except OSError as problem:
            return f"its log cannot be read: {problem.strerror}"
        return lines[-1] if lines else "its log is empty"

    def _log(self, name: str) -> Path:
        return self._logs / f"{name}.log"

    async def _spawn(self, name: str, arguments: Sequence[str]) -> None:
        with self._log(name).open("ab") as log:
            self._processes[name] = await asyncio.create_subprocess_exec(
                *command_for("quorumcache.cli"),
                *arguments,
                "--watch-stdin",
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
                # Keep Ctrl-C in the terminal away from the children. This process ends them itself.
                start_new_session=True,
            )

    async def _watch(self, name: str, arguments: Sequence[str]) -> None:
        loop = asyncio.get_running_loop()
        failures = 0
        while True:
            began_s = loop.time()
            code = await self._processes[name].wait()
            if name in self._restarting:
                self._restarting.remove(name)
                await self._spawn(name, arguments)
                continue
            failures = failures + 1 if loop.time() - began_s < FAILED_S else 0
            how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
            if failures >= START_FAILURES_MAX or code == 2:
                # Exit code 2 means wrong usage, such as a missing key file. Another start would fail too.
                say(f"{name} {how} and is not started again: {self.last_log_line(name)}", fg="red", err=True)
                self.given_up.append(name)
                self.troubled.set()
                return
            why = f": {self.last_log_line(name)}" if code > 0 else ""
            say(f"{name} {how} and is started again{why}", fg="yellow", err=True)
            await asyncio.sleep(RESTART_PAUSE_S)
            await self._spawn(name, arguments)

    async def _ended(self, process: asyncio.subprocess.Process) -> None:
        try:
            async with asyncio.timeout(STOP_S_MAX):
                await process.wait()
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
