"""Tells where a node vouches for no expiry, because a change that it has voted for may still prolong the value.

That is the node's half of §17, expiry. A *hold* is the `held_us` of the slot's instance, so it is stored with the vote.
"""

from typing import Protocol

from msgspec.structs import replace

from quorumcache.core.model import Header, header_expires_at
from quorumcache.core.node.store.promises import Promises
from quorumcache.core.node.store.records import Instance
from quorumcache.core.proofs.prolonging import ENDED_US, prolonged_us


class _Instances(Protocol):
    gap_us: int
    life_us: int

    def get(self, slot: bytes) -> Instance: ...

    def is_silent(self, slot: bytes) -> bool: ...


class Holds:
    """The holds of one node. `instances` keeps them."""

    def __init__(self, slots: Promises, instances: _Instances) -> None:
        self._slots = slots
        self._instances = instances
        #: For so long after an expiry, a node still votes for a header that prolongs the value.
        self._late_us = instances.gap_us + instances.life_us

    def added_to(self, instance: Instance, header: Header, now_us: int) -> Instance:
        """Return `instance`, which votes for or locks `header`, with a hold if that prolongs the slot's entry."""
        end_us = self._prolonged_us(header)
        is_timely = now_us < end_us or header.time_us < end_us
        return replace(instance, held_us=end_us) if is_timely else instance

    def overdue_us(self, header: Header, now_us: int) -> int:
        """Return the expiry that `header` prolongs, if the holds of its voters end soon. Otherwise return 0."""
        end_us = self._prolonged_us(header)
        return end_us if header.time_us < end_us < now_us - self._late_us else 0

    def end_us(self, instance: Instance) -> int:
        """Return when the hold of `instance` ends, unless there is a lock. It is 0 without a hold."""
        return instance.held_us + 2 * self._late_us if instance.held_us else 0

    def has(self, slot: bytes, now_us: int) -> bool:
        """Return whether the node holds `slot`. A lock or lapsed lock keeps a hold."""
        instance = self._instances.get(slot)
        return bool(instance.held_us) and (bool(instance.open_from_us) or now_us < self.end_us(instance))

    def is_open(self, slot: bytes, now_us: int) -> bool:
        """Return whether the slot's value has expired here, and the node cannot rule out that it gets prolonged.

        A silent node may have lost a hold, or not have taken it over yet.
        """
        stored = self._slots.current.get(slot)
        if stored is None:
            return self.has(slot, now_us)
        has_expired = ENDED_US < header_expires_at(stored.header) <= now_us
        return has_expired and (self.has(slot, now_us) or self._instances.is_silent(slot))

    def _prolonged_us(self, header: Header) -> int:
        stored = self._slots.current.get(header.slot)
        return 0 if stored is None else prolonged_us(header.raw, stored.header)
