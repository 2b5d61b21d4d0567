"""A plan of spare nodes: the replacements that administrators allow in advance (docs/operate/nodes.md).

The plan stands for a tree of configurations. Each one replaces one node of its predecessor by the next spare.
"""

import json
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from typing import Final, NamedTuple

from quorumcache.core.config.amend import replace_node
from quorumcache.core.config.differences import differences
from quorumcache.core.config.model import Configuration
from quorumcache.core.config.permissions import key_changes
from quorumcache.core.config.rules import DIGEST_BYTES, check_range, fault
from quorumcache.core.config.succession import check_distinct

PLAN_TAG: Final = b"quorumcache spares 1\0"
#: The most configurations in the tree. It is limited because each administrator has to sign all of them.
SUCCESSORS_MAX: Final = 500
SPARES_MAX: Final = 3
DOWN_S_MAX: Final = 7 * 86_400


class Spare(NamedTuple):
    """A node that runs, and waits for an epoch that names its key."""

    key: bytes
    address: str


@dataclass(frozen=True)
class SparePlan:
    """Allows `spares`, in this order, to replace nodes of the configuration `first`. Raises ConfigurationError."""

    first: Configuration
    spares: tuple[Spare, ...]
    #: The names of the nodes that may be replaced. A spare that has joined may be replaced too.
    replaceable: tuple[str, ...]
    #: A node counts as dead if it has not answered for this long.
    down_s: int
    #: Random bytes, so that a plan that was withdrawn can be made again.
    salt: bytes

    def __post_init__(self) -> None:
        check_range("down_s", self.down_s, 1, DOWN_S_MAX)
        if self.first.f == 0:
            raise fault("f", "with f = 0, no other node has the entries of a failed one")
        if not 1 <= len(self.spares) <= SPARES_MAX:
            raise fault("spares", f"a plan has 1 to {SPARES_MAX}, not {len(self.spares)}")
        if unknown := set(self.replaceable) - {node.name for node in self.first.nodes}:
            raise fault("nodes", f"{min(unknown)[:80]!r} is not a node; to list the nodes: quorumcache admin show")
        count = sum(len(self.replaceable) ** (depth + 1) for depth in range(len(self.spares)))
        if not 1 <= count <= SUCCESSORS_MAX:
            raise fault(
                "spares", f"{count} configurations to sign; at most {SUCCESSORS_MAX}. Name fewer spares or nodes"
            )
        taken = {part for node in self.first.nodes for part in (node.key, node.address)}
        for spare in self.spares:
            if not spare.address or taken.intersection(spare):
                raise fault("spares", f"{spare.key.hex()[:16]} needs a key and an address that no other node has")
            taken.update(spare)

    @cached_property
    def digest(self) -> bytes:
        """Return the hash of the plan. Administrators sign and withdraw it like the digest of a draft."""
        spares = [[spare.key.hex(), spare.address] for spare in self.spares]
        text = json.dumps([self.first.digest.hex(), spares, self.replaceable, self.down_s, self.salt.hex()])
        return blake2b(PLAN_TAG + text.encode(), digest_size=DIGEST_BYTES).digest()

    @cached_property
    def successors(self) -> dict[Configuration, dict[str, Configuration]]:
        """Return the successors of each configuration that has a spare left, by the name of the node that leaves."""
        found: dict[Configuration, dict[str, Configuration]] = {}
        places = [node.index for node in self.first.nodes if node.name in self.replaceable]
        level = [self.first]
        for number, (key, address) in enumerate(self.spares, 1):
            # The digest in the node's name makes this successor unique. Otherwise signatures from different plans or
            # drafts could be combined.
            name = f"spare{number}-{self.digest.hex()[:6]}"
            for before in level:
                leaving = [before.nodes[place].name for place in places]
                found[before] = {x: replace_node(before, x, key, new_name=name, address=address) for x in leaving}
                check_distinct(found[before][leaving[0]], before)
            level = [after for before in level for after in found[before].values()]
        return found

    def in_full(self) -> list[str]:
        """Return what the spares may do, and each difference that any replacement makes. Drafts have the same lines."""
        keys: dict[str, None] = {}
        parts: dict[str, None] = {}
        for before, successors in self.successors.items():
            keys |= dict.fromkeys(key_changes(next(iter(successors.values())), before))
            for after in successors.values():
                parts |= dict.fromkeys(differences(after, before))
        return [*keys, "In full, each replacement makes some of these changes:", *(f"  {x}" for x in sorted(parts))]

    def describe(self) -> list[str]:
        """Return what the plan allows, in lines for people."""
        return [
            f"may replace {', '.join(self.replaceable)}, one at a time, and spares that have joined",
            f"if the node is convicted, or has not answered for {self.down_s} s",
            *(f"spare {number}: {x.key.hex()} at {x.address}" for number, x in enumerate(self.spares, 1)),
        ]
