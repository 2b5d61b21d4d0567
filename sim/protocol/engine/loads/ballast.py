"""The feature "ballast": clients write large values under fresh keys, more than a small node or a quota holds."""

from typing import Final

from msgspec.structs import replace

from quorumcache.core.client.outcome import Found
from quorumcache.core.config.rules import QUOTA_BYTES_MIN
from quorumcache.core.model import PUT, SALT_BYTES, slot_of
from sim.protocol.engine.layout import BALLAST
from sim.protocol.engine.loads.base import Load, Program, read, write

_WRITES: Final = 20
#: About this many values fill the room.
_FITTING: Final = 5


class BallastLoad(Load):
    """Nodes have to evict. No key is written twice, so only repair helps a node that has missed one."""

    def begin(self) -> None:
        """See `Load.begin`."""
        self._value_bytes = min(self.cluster.nodes[0].limits.bytes_max, QUOTA_BYTES_MIN) // _FITTING
        self.repeat(_WRITES, self._write_and_read)
        for node in self.cluster.nodes if "evict" in self.cluster.features else ():
            # Operators may lower the limit. That takes effect at the next start.
            node.limits = replace(node.limits, bytes_max=node.limits.bytes_max * 2 // 3)

    def _write_and_read(self) -> Program[None]:
        cluster = self.cluster
        draw = self.draw
        slot = slot_of(BALLAST.encode(), b"%x" % draw.getrandbits(64))
        value = draw.randbytes(self._value_bytes)
        expires_at_us = draw.choice((0, 0, cluster.now_us + cluster.op_time_us // 5))
        yield write(draw.choice(cluster.clients), slot, PUT, value, expires_at_us)
        yield self.sleep(draw.randrange(cluster.op_time_us))
        found = yield read(draw.choice(cluster.clients), slot)
        if isinstance(found, Found) and found.salted[SALT_BYTES:] != value:
            cluster.fail("integrity", f"a read of {slot!r} found a value that nobody wrote there")
