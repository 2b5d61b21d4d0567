"""Makes a simulated run repeatable, although the product reads clocks, takes random numbers and opens sockets.

It patches simulated versions of these, and fast fake signatures, into the modules of `quorumcache`. The standard
library and the test runner keep the real ones.
"""

import asyncio
import os
import random
import secrets
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, Final

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.driver.flow import known_budget
from quorumcache.errors import Unavailable
from quorumcache.net import pings, statuses, testimonies
from quorumcache.net.dialing import background, peers
from quorumcache.wire import keys
from sim.base.clock import START_US, World
from sim.base.crypto import Ledger
from sim.base.patches import Patches
from sim.machines.network import Network
from sim.machines.process import Process, running

_LEDGER: Final = Ledger()
#: The gateway's thread waits for the Lua worker, which is a real process. So that code needs the real clock.
_REAL: Final = ("quorumcache.gateway.redis.lua.", "quorumcache.gateway.lua_worker")


class FastKey(keys.SigningKey):
    """The key called `name`, with the fake signatures of sim/base/crypto.py."""

    def __init__(self, name: str) -> None:
        super().__init__(blake2b(name.encode(), digest_size=keys.SEED_BYTES).digest())

    def sign(self, message: bytes) -> bytes:
        return _LEDGER.enter(self.public, message)


class _Module:
    """Stands in for a module, with some other attributes."""

    def __init__(self, real: ModuleType, **attributes: Any) -> None:
        vars(self).update(vars(real) | attributes)


def replace_machine(patches: Patches, world: World, network: Network, draw: random.Random) -> Callable[[], None]:
    """Replace all that connects the product with the machine, until `patches` is undone.

    Return a function that takes the replacements out of the modules that were imported in between.
    """

    def new_generator(seed: Any = None) -> random.Random:
        return random.Random(draw.getrandbits(64) if seed is None else seed)

    def random_hex(size: int) -> str:
        return draw.randbytes(size).hex()

    async def post_nothing(*_arguments: object, **_options: object) -> None:
        """Testimonies travel over plain HTTP, and no stored data depends on them."""

    clocks = _clocks(world)
    drawing = {name: getattr(draw, name) for name in random.__all__ if hasattr(draw, name)}
    pairs: list[tuple[object, object]] = [
        (time, clocks),
        (background.Background, partial(background.Background, vars(clocks)["monotonic"])),
        (os, _Module(os, urandom=draw.randbytes, getpid=_process_id)),
        (secrets, SimpleNamespace(token_bytes=draw.randbytes, randbelow=draw.randrange, token_hex=random_hex)),
        (random, _Module(random, Random=new_generator, SystemRandom=new_generator, **drawing)),
        (random.random, draw.random),
        (random.Random, new_generator),
        (keys.verify, _LEDGER.verify),
        (peers.open_http, lambda detours=None: network),
        (statuses.survey, network.survey),
        (pings.cut, lambda socket: socket.cut()),
        (testimonies.post_testimony, post_nothing),
    ]
    import_module("quorumcache.driver.runtime.node_connection")  # The first client would import it too late.
    replacements = {id(real): simulated for real, simulated in pairs}
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("quorumcache.") and not module_name.startswith(_REAL):
            for name, value in list(vars(module).items()):
                if type(value) is random.SystemRandom:
                    patches.set(module, name, draw)
                elif id(value) in replacements:
                    patches.set(module, name, replacements[id(value)])
    patches.set(known_budget, "_MEMBERS", {})  # Processes of earlier runs have the same numbers.
    known = set(sys.modules)

    def restore_late_imports() -> None:
        reals = {id(simulated): real for real, simulated in pairs}
        for module_name in sys.modules.keys() - known:
            for name, value in list(getattr(sys.modules[module_name], "__dict__", {}).items()):
                if id(value) in reals:
                    setattr(sys.modules[module_name], name, reals[id(value)])

    return restore_late_imports


def _process_id() -> int:
    process = running()
    return process.number if isinstance(process, Process) else 0


def _clocks(world: World) -> _Module:
    def wall_ns() -> int:
        process = running()
        return (world.now_us + (process.offset_us + process.ahead_us if isinstance(process, Process) else 0)) * 1000

    def monotonic_us() -> int:
        process = running()
        return world.now_us - START_US + (process.ahead_us if isinstance(process, Process) else 0)

    def monotonic_ns(_clock: int = 0) -> int:
        return monotonic_us() * 1000

    def working_ns() -> int:
        process = running()
        return (world.now_us - START_US + (process.spent_us if isinstance(process, Process) else 0)) * 1000

    def monotonic_s() -> float:
        return monotonic_us() / 1e6

    return _Module(
        time,
        time=lambda: wall_ns() / 1e9,
        time_ns=wall_ns,
        monotonic=monotonic_s,
        perf_counter=monotonic_s,
        monotonic_ns=monotonic_ns,
        perf_counter_ns=working_ns,
        clock_gettime_ns=monotonic_ns,
    )


async def until_available(attempt: Callable[[], Awaitable[object]], pause_s: float) -> None:
    """Repeat `attempt` until it does not raise Unavailable."""
    while True:
        with suppress(Unavailable):
            await attempt()
            return
        await asyncio.sleep(pause_s)


def signed_by_admin(configuration: Configuration) -> SignedConfiguration:
    """Return the configuration with the administrator's signature."""
    admin = FastKey("admin")
    unsigned = SignedConfiguration(configuration, ())
    return SignedConfiguration(configuration, ((admin.public, admin.sign(unsigned.signed_message)),))
