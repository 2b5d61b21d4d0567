"""The connections of a program, on the routes of the table of links.

A connection loses nothing, as with TCP. So a lost message comes again later, and one without a route waits for a route.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import urlsplit

from aiohttp import WSMessage, WSMsgType

from sim.base.clock import World
from sim.base.links import Links, Route
from sim.machines.network import Network, Socket
from sim.machines.process import current
from sim.programs.loop import RUNNING_CLIENT, ProgramLoop

#: A lost message is sent again after a round trip and this time, which is the least timeout of Linux.
_RESEND_US: Final = 200_000
#: Long before this time, both ends have given the connection up.
_RESENDING_US_MAX: Final = 900_000_000


def _latency_us(seed: int) -> int:
    """Return the mean time of a message in a run without distances."""
    draw = random.Random(f"{seed} plan")
    draw.randrange(3)  # Released seeds take the second draw.
    return draw.choice((200, 1000, 4000))


class RoutedNetwork(Network):
    """Carries messages as `links` says, and none from or to the nodes and clients in `cut_off`."""

    def __init__(self, world: World, links: Links) -> None:
        super().__init__(world, _latency_us(world.seed) if links.distances is None else 0)
        self.links = links
        self.cut_off: set[str] = set()
        #: The name of the node or client at each socket.
        self.names: dict[Socket, str] = {}
        #: Gets each message with its sender's socket and its time of arrival, or 0 while it has no route.
        self.on_message: Callable[[Socket, WSMessage, int], None] = lambda socket, message, arrival_us: None
        #: The ends that have opened their connection, and so send the requests.
        self.askers: set[Socket] = set()
        self._held: list[tuple[Socket, WSMessage]] = []
        self._busy_until_us: dict[Socket, int] = {}
        self._route_draw = world.random("routes")

    def route(self, source: str, target: str) -> Route | None:
        """Return the way from one node or client to another, or None if there is none now."""
        if source in self.cut_off or target in self.cut_off:
            return None
        # A program may open a connection without a client, as the commands of operators do.
        return self.links.route(source or "client 1", target or "client 1")

    async def ws_connect(self, url: str, **options: Any) -> Socket:
        name = RUNNING_CLIENT.get() if isinstance(current(), ProgramLoop) else current().name
        listener = self.listeners.get(urlsplit(url).netloc)
        if (route := listener and self.route(name, listener[0].name)) and route.latency_us:
            await asyncio.sleep(2 * route.latency_us / 1e6)
        near = await super().ws_connect(url, **options)
        self.names[near], self.names[near.peer] = name, near.peer.process.name
        self.askers.add(near)
        return near

    def carry(self, socket: Socket, message: WSMessage, way_us: int = 0) -> None:
        if (route := self.route(*self.ends_of(socket))) is None:
            self._held.append((socket, message))
        else:
            super().carry(socket, message, way_us + self._time_us(route, socket, len(message.data or b"")))
        self.on_message(socket, message, 0 if route is None else socket.arrival_us)

    def mend(self, name: str, *, loses: bool = False) -> None:
        """End the cut of a node or client. If it `loses` its waiting messages, their connections break."""
        self.cut_off.discard(name)
        self.release(lambda ends: loses and name in ends)

    def release(self, is_lost: Callable[[tuple[str, str]], bool] = lambda ends: False) -> None:
        """Send the waiting messages that have a route again. Break the connections for whose ends `is_lost` holds."""
        held, self._held = self._held, []
        for socket, message in held:
            if is_lost(self.ends_of(socket)) and message.type is not WSMsgType.CLOSED:
                socket.cut()
            else:
                self.carry(socket, message)

    def disconnect(self, name: str) -> None:
        """Close the sockets of a client, as the system does when its process dies."""
        for socket in [socket for socket, owner in self.names.items() if owner == name]:
            socket.cut()

    def ends_of(self, socket: Socket) -> tuple[str, str]:
        """Return the names at this end of a connection and at the other."""
        return self.names[socket], self.names[socket.peer]

    def _time_us(self, route: Route, socket: Socket, size_bytes: int) -> int:
        draw = self._route_draw.random
        now_us = self.world.now_us
        time_us = route.latency_us + int(5 * route.jitter_us * draw() ** 4)
        while route.loss and draw() < route.loss:
            time_us += 2 * route.latency_us + _RESEND_US
            if time_us > _RESENDING_US_MAX:
                break
        if route.bandwidth:
            free_us = max(now_us, self._busy_until_us.get(socket, 0)) + size_bytes * 1_000_000 // route.bandwidth
            self._busy_until_us[socket] = free_us
            time_us += free_us - now_us
        return time_us
