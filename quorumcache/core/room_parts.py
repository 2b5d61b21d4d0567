"""Names the parts of the room that nodes never evict (§7b). Nodes count them, and clients show them."""

from typing import Final, Literal, NamedTuple, get_args

from quorumcache.core.config import Configuration

Kind = Literal["keys", "empty keys", "receipts"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)


class RoomPart(NamedTuple):
    """The receipts of a namespace, its sets or maps without a member, or its other keys."""

    namespace: str
    kind: Kind

    def __str__(self) -> str:
        return f"{self.kind} in {self.namespace}"

    def number_in(self, configuration: Configuration) -> int:
        """Return the number that stands for this part in a refusal. It is never 0."""
        names = [space.name for space in configuration.namespaces]
        return 1 + len(KINDS) * names.index(self.namespace) + KINDS.index(self.kind)

    @classmethod
    def numbered(cls, number: int, configuration: Configuration) -> RoomPart | None:
        """Undo `number_in`. Return None if no part has this number."""
        index, kind = divmod(number - 1, len(KINDS))
        if not 0 <= index < len(configuration.namespaces):
            return None
        return cls(configuration.namespaces[index].name, KINDS[kind])
