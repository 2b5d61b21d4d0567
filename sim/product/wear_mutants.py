"""Mutants of the rules of checkpoints (§6)."""

from __future__ import annotations

from functools import partial

from quorumcache.core.model import header_time
from quorumcache.core.node import checkpoints
from quorumcache.core.node.store.field_keys import Key
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.types import siblings
from sim.mutants.base import Catalogue, Patches

catalogue = Catalogue()
add = partial(catalogue.add, workload="wear")


@add("6, checkpoints: a node grants a checkpoint without comparing it with its own")
def _checkpoint_unchecked(patches: Patches) -> None:
    patches.set(checkpoints, "is_same", lambda node, header, own: True)


@add("6, checkpoints: a node takes void entries again")
def _void_entry_stored(patches: Patches) -> None:
    patches.set(checkpoints, "is_void", lambda kind, key, raw: False)


@add("6, checkpoints: a node keeps void entries")
def _void_entry_kept(patches: Patches) -> None:
    patches.set(Slots, "drop_void_fields", Slots.note_waste)


@add("6, checkpoints: a grant does not bind")
def _grant_does_not_bind(patches: Patches) -> None:
    patches.set(checkpoints, "is_doomed", lambda kind, key, header: False)
    patches.set(Key, "is_unsure", False)


@add("6, siblings: a node drops a hidden sibling at once, and its vector with it")
def _hidden_sibling_dropped(patches: Patches) -> None:
    patches.set(siblings, "covers", lambda seen, raw: seen.get(siblings.author_of(raw), 0) >= header_time(raw))
