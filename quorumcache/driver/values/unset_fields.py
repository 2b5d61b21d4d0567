"""Marks the unset fields of a model in its JSON. Each stands between two tabs, which other readers skip as space.

Without these fields, a stored value would change with the reader's defaults. No string of JSON has a raw tab.
"""

from __future__ import annotations

from typing import Final

import msgspec

MARK: Final = b"\t"
_members: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_items: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode


def marked(whole: bytes, short: bytes) -> bytes:
    """Return `whole` with marks around the fields that `short` lacks."""
    if whole == short:
        return whole
    try:
        if whole.startswith(b"["):
            pairs = zip(_items(whole), _items(short), strict=True)
            return b"[%b]" % b",".join(marked(bytes(item), bytes(other)) for item, other in pairs)
        members, kept = _members(whole), _members(short)
    except (ValueError, msgspec.DecodeError):  # A model's own serializer may write anything.
        return whole
    parts: list[bytes] = []
    has_kept = False
    for name, content in members.items():
        comma, label = b"," if parts else b"", msgspec.json.encode(name) + b":"
        if name in kept:
            comma = MARK + comma + MARK if comma and not has_kept else comma
            parts.append(comma + label + marked(bytes(content), bytes(kept[name])))
            has_kept = True
        else:
            parts.append(MARK + comma + label + bytes(content) + MARK)
    return b"{%b}" % b"".join(parts).replace(2 * MARK, b"")


def without_marked(data: bytes) -> bytes:
    """Return the JSON of only the set fields."""
    return b"".join(data.split(MARK)[::2])
