"""Maps: each name has one field, in which the highest stamp wins (§6)."""

from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar, Final

from quorumcache.core.model import (
    DELETE,
    KIND_AT,
    SALT_BYTES,
    TIME_AT,
    TIME_US_MAX,
    Header,
    header_expires_at,
    header_time,
)
from quorumcache.core.types.base import (
    FieldEntry,
    FieldType,
    NewField,
    OwnField,
    field_name,
    highest,
    is_dead,
    name_field,
)
from quorumcache.core.types.checkpoints import (
    Checkpoint,
    first_item,
    tag_of,
)

#: A checkpoint has a tag and a time for each live field. If two tags collide, the lower time counts, and less is void.
_NAME_TAG_BYTES: Final = 6
ITEM_BYTES: Final = _NAME_TAG_BYTES + 8


def fault_of_name(field: bytes, details: bytes) -> str:
    """Return why a field does not stand for a name or an element, or an empty string if it does."""
    if field[:1] != b"=":
        return "a field of this type must consist of '=' and the name"
    return "a field of this type must have no metadata beside its generation" if details else ""


class NamedFields(FieldType):
    """The common part of maps and sets. Their waste is the fields of removed and expired names."""

    def waste_count(self, headers: Iterable[bytes], count: int, mortal_count: int) -> int:
        """Return the number of tombstones and expiring fields."""
        return mortal_count

    def waste_times(self, headers: Iterable[bytes]) -> list[int]:
        """Return the times of the tombstones, and the expiry times."""
        return [max(header_time(raw), header_expires_at(raw)) for raw in headers if is_dead(raw, TIME_US_MAX)]

    def checkpoint_of(self, headers: list[bytes], cut_us: int, before: Checkpoint | None) -> Checkpoint:
        """List the names that were live at the cut, each with the time of its entry."""
        cut = cut_us.to_bytes(8)
        tops = highest((raw, b"") for raw in headers if raw[TIME_AT] <= cut).values()
        items = [self.item_of(raw, cut_us) for raw, _ in tops]
        return Checkpoint.of(cut_us, b"".join(sorted(item for item, is_live in items if is_live)))

    def item_of(self, raw: bytes, cut_us: int) -> tuple[bytes, bool]:
        """Return the item that stands for the entry `raw` in a checkpoint, and whether the entry is live at the cut."""
        return tag_of(raw, _NAME_TAG_BYTES) + raw[TIME_AT], not is_dead(raw, cut_us)

    def is_void(self, checkpoint: Checkpoint, raw: bytes) -> bool:
        """Return whether `raw` is not after the cut, and its name was absent then or had a later entry."""
        if header_time(raw) > checkpoint.cut_us:
            return False
        item = first_item(checkpoint.body, ITEM_BYTES, tag_of(raw, _NAME_TAG_BYTES))
        return not item or raw[TIME_AT] < item[_NAME_TAG_BYTES:]


class Map(NamedFields):
    """A map of names (up to 1,023 bytes) to values."""

    name: ClassVar[str] = "map"
    handle_method: ClassVar[str] = "map_"

    def fault_of_form(self, header: Header, field: bytes, details: bytes) -> str:
        """Require a name, and no further metadata."""
        return fault_of_name(field, details)

    def value_of(self, fields: Iterable[FieldEntry]) -> dict[bytes, bytes]:
        """Return the map as a dict, sorted by name."""
        found = highest(fields)
        return {
            field_name(field): found[field][1][SALT_BYTES:]
            for field in sorted(found)
            if found[field][0][KIND_AT] != DELETE
        }

    def writes_for(
        self, value: dict[bytes, bytes], present: Sequence[FieldEntry], own_field: OwnField
    ) -> Iterator[list[NewField]]:
        """Yield the names that have no field yet."""
        there = highest(present)
        yield [(name_field(name), item, b"") for name, item in value.items() if name_field(name) not in there]
