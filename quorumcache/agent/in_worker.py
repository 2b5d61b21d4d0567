"""An agent in a thread of its only worker, which has lost its agent and can start no other.

The worker then has its own sessions, as a direct client has. But it keeps its engine, with all running loaders, locks
and watches: to them, the agent has only restarted.
"""

import asyncio
import logging
import socket
from typing import Final

from quorumcache.agent.agent import Agent
from quorumcache.agent.settings import client_for
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.worker.launch import AgentSettings

_log: Final = logging.getLogger("quorumcache.agent")


class AgentInWorker:
    """Ends by itself when the worker has hung up."""

    def __init__(self, settings: AgentSettings) -> None:
        """Wait for the first attempt to reach the nodes. Raises as `Client` does."""
        self._agent = Agent(client_for(settings), lambda _: None, outlasts_denial=True, outlasts_workers=False)
        self._process = this_process()
        self._has_ended = False
        self._thread = LoopThread()
        self._thread.run(self._agent.start())
        self._thread.submit(self._serve())

    @property
    def is_running(self) -> bool:
        """Whether it takes connections. A fork copies no thread."""
        return not self._has_ended and self._process == this_process()

    def open(self) -> socket.socket:
        """Do `AgentAddress.open`."""
        workers_end, own_end = socket.socketpair()
        workers_end.setblocking(False)
        self._thread.submit(self._accept(own_end))
        return workers_end

    async def _accept(self, connection: socket.socket) -> None:
        if self._has_ended:
            connection.close()
        else:
            await asyncio.get_running_loop().connect_accepted_socket(self._agent.session, connection)

    async def _serve(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                work = tasks.create_task(self._agent.run())
                await self._agent.until_unused()
                work.cancel()
        except Exception:  # noqa: BLE001 - the worker starts another
            _log.exception("the agent within this process has crashed")
        finally:
            self._has_ended = True
            await self._agent.stop()
            await self._agent.client.close()
