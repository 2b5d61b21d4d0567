"""Says from the signed headers which entries a checkpoint may drop (§6). It reads no checkpoint's body."""

from quorumcache.core.model import header_is_delete, header_slot, header_stamp, header_time, header_writer, slot_parts
from quorumcache.core.types.base import base_slot_of, generation_of, is_base_slot
from quorumcache.core.types.siblings import has_seen
from sim.protocol.checkers.base import View


def checkpoints_of(view: View, raw: bytes) -> set[bytes]:
    """Return the headers of the certified checkpoints in the key and generation of `raw`."""
    base = base_slot_of(header_slot(raw))
    keys = (node.node.slots.keys.get(base) for node in view.nodes if node.serves(base))
    view.checkpoints.update(key.checkpoint_entry.header for key in keys if key and key.checkpoint_entry)
    return {each for each in view.checkpoints if _is_beside(each, raw)}


def is_waste(view: View, raw: bytes) -> bool:
    """Return whether the field `raw` had ended before a checkpoint of its key, or is a revoked share of a counter.

    `Counters` checks the sums.
    """
    kind = slot_parts(header_slot(raw))[0]
    is_revoked = header_writer(raw) in view.revoked
    if is_revoked and kind == b"counter":
        return True
    latest_us = max(map(header_time, checkpoints_of(view, raw)), default=0)
    if header_time(raw) >= latest_us:
        return False
    signed = (x for x in (*view.authentic, *view.evil_headers) if header_time(x) < latest_us - view.op_time_us)
    others = [each for each in signed if _is_beside(each, raw)]
    if kind == b"siblings":
        return is_revoked or any(has_seen(other, raw) for other in others)
    of_name = (x for x in others if header_slot(x) == header_slot(raw))
    removals = (x for x in of_name if header_is_delete(x) or header_writer(x) in view.revoked)
    return kind == b"counter" or any(header_stamp(each) >= header_stamp(raw) for each in removals)


def _is_beside(other: bytes, raw: bytes) -> bool:
    slot = header_slot(other)
    is_field_of_key = not is_base_slot(slot) and base_slot_of(slot) == base_slot_of(header_slot(raw))
    return is_field_of_key and generation_of(other) == generation_of(raw)
