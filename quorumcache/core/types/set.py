"""Sets: each element has one field, in which the highest stamp wins. A tombstone removes it (§6)."""

from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar

from quorumcache.core.model import DELETE, KIND_AT, Header
from quorumcache.core.types.base import FieldEntry, NewField, OwnField, field_name, highest, name_field
from quorumcache.core.types.map import NamedFields, fault_of_name


class Set(NamedFields):
    """A set of elements (up to 1,023 bytes each)."""

    name: ClassVar[str] = "set"
    handle_method: ClassVar[str] = "set_"

    def fault_of_form(self, header: Header, field: bytes, details: bytes) -> str:
        """Require an element, without a value or further metadata."""
        return fault_of_name(field, details) or ("an element of a set has no value" if header.size else "")

    def value_of(self, fields: Iterable[FieldEntry]) -> set[bytes]:
        """Return the elements."""
        return {field_name(field) for field, (raw, _) in highest(fields).items() if raw[KIND_AT] != DELETE}

    def writes_for(
        self, value: set[bytes], present: Sequence[FieldEntry], own_field: OwnField
    ) -> Iterator[list[NewField]]:
        """Yield the elements that have no field yet."""
        there = highest(present)
        yield [(field, b"", b"") for field in map(name_field, sorted(value)) if field not in there]
