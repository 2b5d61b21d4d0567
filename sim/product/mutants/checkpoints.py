"""Deliberate bugs (mutants) that test whether the simulator notices lost or leftover parts of sets, maps and counters.

These types store each part, such as a set's member, as a separate entry (*field*). Nodes free the fields of removed
members by agreeing on a summary of the key, a *checkpoint*. Most mutants break a rule for checkpoints, or for members
that expire. Others mishandle the fields of a writer whose signing key an administrator has revoked. Each mutant names
the test scenario (*workload*) that must detect it (§6).
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from quorumcache.client.collections import crowding
from quorumcache.client.collections.member_times import TimesInFields
from quorumcache.core.client.fields import comparison, full_read
from quorumcache.core.client.fields.last_reads import Hint
from quorumcache.core.config import Configuration
from quorumcache.core.model import TIME_US_MAX, header_time, header_writer
from quorumcache.core.node.handlers.fields import checkpoints
from quorumcache.core.node.store.fields import key as field_keys
from quorumcache.core.node.store.fields import large_checkpoints
from quorumcache.core.node.store.fields.checkpoint_state import Rounds
from quorumcache.core.node.store.fields.key import Key
from quorumcache.core.node.store.fields.large_checkpoints import Sweep, take_piece
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep import entry_collector, epoch_state
from quorumcache.core.node.upkeep.reported_pledges import LonePledges
from quorumcache.core.types import map as named
from quorumcache.core.types import revoked, siblings
from quorumcache.core.types.base import is_dead
from quorumcache.core.types.checkpoints import is_checkpoint
from quorumcache.core.types.counter import Counter, share_of
from quorumcache.core.types.ranges import contents_at
from quorumcache.ops import shared_keys
from quorumcache.ops.trusted_entries import Judge
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_add = partial(add, workload="wear")


@_add("6, checkpoints: a node grants a checkpoint without comparing it with its own")
def _checkpoint_unchecked(patches: Patches) -> None:
    patches.set(checkpoints, "is_same", lambda node, header, own: True)


@_add("6, checkpoints: a node takes void entries again")
def _void_entry_stored(patches: Patches) -> None:
    patches.set(checkpoints, "is_void", lambda kind, key, raw: False)


@_add("6, checkpoints: a node keeps void entries")
def _void_entry_kept(patches: Patches) -> None:
    patches.set(Slots, "drop_void_fields", Slots.note_waste)


@_add("6, checkpoints: a node grants any number of checkpoints without waste")
def _needless_checkpoints_granted(patches: Patches) -> None:
    patches.set(Rounds, "spend_needless", lambda self, proposer, now_us: True)


@_add("6, checkpoints: a node that works in pieces lists only the fields of the first piece")
def _draft_ends_early(patches: Patches) -> None:
    def first_piece(items: list[object]) -> list[object]:
        piece = take_piece(items)
        items.clear()
        return piece

    patches.set(large_checkpoints, "take_piece", first_piece)


@_add("6, checkpoints: a node that works in pieces drops listed fields too")
def _sweep_drops_all(patches: Patches) -> None:
    def step(self: Sweep, fields: Mapping[bytes, StoredEntry]) -> list[bytes]:
        return [slot for slot in take_piece(self.slots) if slot in fields]

    patches.set(Sweep, "step", step)


@_add("6, checkpoints: a grant does not bind")
def _grant_does_not_bind(patches: Patches) -> None:
    patches.set(checkpoints, "is_doomed", lambda kind, key, header: False)
    patches.set(Key, "is_unsure", False)


@_add("6, checkpoints: a node takes a key from reports without their pledges")
def _pledge_not_passed_on(patches: Patches) -> None:
    patches.set(entry_collector, "pledge_for_key", lambda verdict, q: 0)


@_add("6, checkpoints: a node takes any number of pledges from one peer")
def _lone_pledges_unlimited(patches: Patches) -> None:
    patches.set(LonePledges, "admit", lambda self, slot, reporters, f: True)


@_add("6, siblings: a node drops a hidden sibling at once, and its vector with it")
def _hidden_sibling_dropped(patches: Patches) -> None:
    patches.set(siblings, "covers", lambda seen, raw: seen.get(siblings.author_of(raw), 0) >= header_time(raw))


@_add("6, siblings: a write replaces a large value that it has not merged")
def _large_value_left_out(patches: Patches) -> None:
    patches.set(crowding, "with_earlier", lambda chosen, headers: set(chosen))


@_add("6, read by difference: a hint counts although fewer than q nodes show it")
def _hint_needs_no_quorum(patches: Patches) -> None:
    @patches.around(comparison, "_compare_fields")
    def mutant(compare: Callable[..., Any], holders: Any) -> Any:
        settled, tops = compare(holders)
        hints = {slot: top for slot, (top, _) in tops.items() if isinstance(top, Hint)}
        return settled | hints, {slot: top for slot, top in tops.items() if slot not in hints}


@_add("6, expiry: a count includes expired members", workload="members")
def _expired_member_counted(patches: Patches) -> None:
    patches.set(field_keys, "EXPIRIES_MAGIC", b"")


@_add("6, expiry: a full read shows expired members", workload="members")
def _expired_member_shown(patches: Patches) -> None:
    patches.set(full_read, "contents_at", lambda fields, time_us, revoked=(): contents_at(fields, 0, revoked))


@_add("6, expiry: a checkpoint drops members that have yet to expire", workload="members")
def _expiring_member_dropped(patches: Patches) -> None:
    patches.set(named, "is_dead", lambda raw, time_us: is_dead(raw, TIME_US_MAX))


@_add("6, expiry: expired members are no waste", workload="members")
def _expired_member_kept(patches: Patches) -> None:
    patches.set(named, "is_dead", lambda raw, time_us: is_dead(raw, 0))


@_add("a watch misses the expiry of members that are older than itself", workload="members")
def _older_member_unwatched(patches: Patches) -> None:
    patches.set(TimesInFields, "of_key", lambda self, slot: asyncio.sleep(0, {}))


@_add("keep-data sets a whole key back, with the later fields of other writers", workload="cheat")
def _shared_key_set_back(patches: Patches) -> None:
    patches.set(Judge, "is_shared", lambda self, key: False)


@_add("keep-data misses the part of a writer's share that is in a checkpoint", workload="cheat")
def _compacted_share_kept(patches: Patches) -> None:
    patches.set(
        shared_keys, "share_of", lambda writer, fields: share_of(writer, (x for x in fields if not is_checkpoint(x[0])))
    )


@_add("6, revoked fields: nodes drop a whole key with any entry of a revoked writer", workload="cheat")
def _revocation_drops_shared_key(patches: Patches) -> None:
    def uncounted(old: Slots, after: Configuration, counting: object) -> dict[bytes, None]:
        theirs = (slot for slot, entry in old.current.items() if after.is_revoked(header_writer(entry.header)))
        return dict.fromkeys(map(old.place_of, theirs))

    patches.set(epoch_state, "_uncounted", uncounted)


@_add("6, revoked fields: readers show them", workload="cheat")
def _revoked_field_shown(patches: Patches) -> None:
    patches.set(revoked, "tombstone_of", lambda raw: raw)


@_add("6, revoked fields: readers count the writer's share of a checkpoint", workload="cheat")
def _revoked_share_counted(patches: Patches) -> None:
    patches.set(Counter, "without_writers", lambda self, checkpoint, writers: checkpoint)


@_add("6, revoked fields: nodes count them as live, and never free them", workload="cheat")
def _revoked_field_lives_at_nodes(patches: Patches) -> None:
    patches.set(Key, "one_as_read", lambda self, raw: raw)
