"""The time that each piece of work takes in the run of a program."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from numbers import Real
from typing import Any, Final

from quorumcache.errors import Misuse

_COST_US_MAX: Final = 10_000_000


@dataclass(frozen=True, kw_only=True)
class Costs:
    """Microseconds for each piece of work. `measure_costs` returns those of this machine."""

    #: At nodes and clients: one signature, one check of a signature, and one byte that is sent or received.
    sign_us: float = 0
    verify_us: float = 0
    byte_us: float = 0
    #: At a node: a frame that is sent or received, a key of a read, a request that writes, and each key in that.
    frame_us: float = 0
    read_us: float = 0
    batch_us: float = 0
    write_us: float = 0
    #: At a client: a frame, any operation, and the further work for each key that it writes.
    client_frame_us: float = 0
    call_us: float = 0
    client_write_us: float = 0
    #: One sync of a node's disk. It needs no core, and waiting replies share the next one.
    sync_us: float = 0

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            if not (isinstance(value, Real) and 0 <= float(value) <= _COST_US_MAX):
                raise Misuse(f"costs: {name} = {value!r:.40} is not a number from 0 to {_COST_US_MAX:,}")
            object.__setattr__(self, name, float(value))

    @classmethod
    def reference(cls) -> Costs:
        """Return the table that `costs="reference"` names: nodes without a disk on a slow cloud machine."""
        return _REFERENCE

    def times(self, factor: float) -> Costs:
        """Return the costs of a machine on which everything takes `factor` times as long."""
        return Costs(**{name: value * factor for name, value in asdict(self).items()})


#: docs/reference/simulator-sizing.md names the machine.
_REFERENCE: Final = Costs(
    sign_us=35.5,
    verify_us=94.3,
    byte_us=0.00316,
    frame_us=59.6,
    read_us=1.02,
    batch_us=235.0,
    write_us=10.1,
    client_frame_us=86.1,
    call_us=7.46,
    client_write_us=15.7,
)


def costs_of(source: Any) -> Costs:
    """Return the costs that a setting names. Raises Misuse."""
    names = [field.name for field in fields(Costs)]
    if isinstance(source, Costs):
        return source
    if isinstance(source, Mapping) and set(source) <= set(names):
        return Costs(**source)
    if isinstance(source, str) and source == "reference":
        return _REFERENCE
    raise Misuse(f'costs: give "reference", the result of sim.measure_costs(), or a dict with {", ".join(names)}')
