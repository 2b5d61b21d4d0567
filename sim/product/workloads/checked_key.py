"""A map or set whose reads have the last completed write of each name, or a concurrent one."""

import math
from collections.abc import Sequence
from itertools import count
from typing import Final

from quorumcache.client import Client
from sim.machines.process import current
from sim.product.checkers.registers import Registers
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

FIELD_NAMES: Final = [f"name-{number:02}" for number in range(10)]
#: The value that stands for a member of a set.
_PRESENT: Final = b"present"

#: Name -> its next value, or None to remove it.
_Changes = dict[str, bytes | None]


class CheckedKey:
    """One map or set."""

    def __init__(self, stage: Stage, programs: Programs[Client], number: int) -> None:
        self._stage = stage
        self._programs = programs
        self._draw = stage.world.random(f"map {number}")
        self._is_map = self._draw.random() < 0.7
        self._key = f"{'map' if self._is_map else 'set'}{number}"
        self._numbers = count()
        self._registers = Registers(stage, self._key)

    def _values_of(self, names: Sequence[str]) -> _Changes:
        return {name: b"value-%010d" % next(self._numbers) if self._is_map else _PRESENT for name in names}

    async def write(self, changes: _Changes, client: Client, ttl_s: float | None = None) -> None:
        """Set names, perhaps for `ttl_s`, or remove them."""
        fields = client.namespace("maps").map_(self._key)
        members = client.namespace("sets").set_(self._key)
        with self._registers.writing(changes, current().name, ttl_s or math.inf):
            if all(changes.values()):
                await (
                    fields.set_many(dict(changes.items()), ttl=ttl_s)
                    if self._is_map
                    else members.add(*changes, ttl=ttl_s)
                )
            elif len(changes) == len(FIELD_NAMES):
                await (fields if self._is_map else members).delete()
            else:
                await (fields if self._is_map else members).remove(*changes)

    async def read(self, client: Client) -> int:
        """Read all names, and return their number."""
        start_us = self._stage.world.now_us
        if self._is_map and self._draw.random() < 0.3:
            values = await client.namespace("maps").map_(self._key).get_many(FIELD_NAMES)
            found = {str(name): value for name, value in values.items()}
        elif self._is_map:
            found = await client.namespace("maps").map_(self._key).items()
        else:
            found = dict.fromkeys(sorted(await client.namespace("sets").set_(self._key).members()), _PRESENT)
        self._registers.note_read(FIELD_NAMES, found, start_us, current().name)
        return len(found)
