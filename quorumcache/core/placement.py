"""Assigns nodes to shards by weighted rendezvous hashing, spread over zones.

Every party must get the same result. The order is therefore defined in integers, and floats only speed it up.

**The order of a shard.** For shard s and a node with key K and weight w:

1. Hash ``b"quorumcache placement 1\\0" | u32 (s // 8) | K`` with BLAKE2b-512, into eight big-endian 64-bit words.
2. The node's *draw* k is the upper 53 bits of word number s % 8, or 1 if they are zero.
3. The node's score is -w / ln(k / 2^53). The highest score comes first. If scores are equal, the lower key does.

If two scores are too close for floats, integers decide. Node a comes before node b if
k_a^w_b * 2^(53 w_a) > k_b^w_a * 2^(53 w_b).
Sources: Thaler & Ravishankar 1998, and for weights Schindelhauer & Schomaker, SPAA 2005.

**The group of a shard.** A node's rank is its position, by score, among the nodes of its zone. The group is the first n
nodes by rank, and then by the shard's order. So the best node of every zone comes first, then the second best, and so
on. No zone gives more than ceil(n / zones) members, unless other zones run out of nodes. The members are listed in the
shard's order.

**Teams.** For a node of team t, K is u32 t instead of its key. So the nodes of a team have equal scores, and serve the
same shards. Nodes of equal score and K keep the order of their list. If any node has a team, the members of shard s are
listed from position s % n on, so that each of them is the first in some shards.

A node's score depends on no other node. A node that joins, leaves or changes its team therefore changes at most one
member of each shard.
"""

import math
import struct
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cmp_to_key
from hashlib import blake2b
from itertools import count, pairwise

_PLACEMENT_TAG = b"quorumcache placement 1\0"
_HASH_WORDS = struct.Struct(">8Q")
_UNIT = 1 << 53
# Far above the error of any libm's logarithm (a few 2^-53), far below most distances between scores.
_CLOSE = 1e-12


def groups_for(
    keys: Sequence[bytes],
    weights: Sequence[int],
    zones: Sequence[str],
    *,
    shards: int,
    n: int,
    teams: Sequence[int] = (),
) -> list[tuple[int, ...]]:
    """Return the `n` members of each shard's group, as indices into `keys`, in the shard's order.

    Each node has a distinct public key in `keys`, a positive integer in `weights`, and a name in `zones`.
    `teams` is empty, or has the team of each node, with 0 for none.
    """
    assert len(keys) == len(weights) == len(zones)
    assert 0 < n <= len(keys)
    one_zone = len(set(zones)) == 1
    has_teams = any(teams)
    ranked = _orders_of_teams(keys, weights, teams, shards) if has_teams else orders(keys, weights, shards)
    groups = [tuple(order[:n]) if one_zone else _spread(order, zones, n) for order in ranked]
    return [group[s % n :] + group[: s % n] for s, group in enumerate(groups)] if has_teams else groups


def teams_for(zones: Sequence[str], n: int) -> list[int]:
    """Return a team for each node of a new cluster, given the zone of each."""
    turns = [zones[:node].count(zone) for node, zone in enumerate(zones)]
    teams = [0] * len(zones)
    for node in sorted(range(len(zones)), key=turns.__getitem__):  # One node of each zone, then a second, and so on.
        teams[node] = team_for(node, teams, zones, n)
    return teams


def team_for(node: int, teams: Sequence[int], zones: Sequence[str], n: int) -> int:
    """Return the team that `node` should join: the fullest one that has room for its zone, or else a new one.

    `teams` and `zones` have an item for each node, including `node`. A team has room for `n` nodes.
    """
    zone_max = math.ceil(n / len(set(zones)))
    sizes = Counter(filter(None, teams))
    in_zone = Counter(team for team, zone in zip(teams, zones, strict=True) if zone == zones[node])
    with_room = [team for team, size in sizes.most_common() if size < n and in_zone[team] < zone_max]
    return with_room[0] if with_room else next(team for team in count(1) if team not in sizes)


def _orders_of_teams(
    keys: Sequence[bytes], weights: Sequence[int], teams: Sequence[int], shards: int
) -> Iterator[list[int]]:
    """Yield the same as `orders`, for nodes in teams. Nodes that always have equal scores are scored once."""
    alike: dict[tuple[bytes, int], list[int]] = {}
    for node, team in enumerate(teams):
        alike.setdefault((team.to_bytes(4, "big") if team else keys[node], weights[node]), []).append(node)
    nodes = list(alike.values())
    for order in orders([key for key, _ in alike], [weight for _, weight in alike], shards):
        yield [node for place in order for node in nodes[place]]


def orders(keys: Sequence[bytes], weights: Sequence[int], shards: int) -> Iterator[list[int]]:
    """Yield the order of all nodes for each shard from 0 on, as indices into `keys`."""
    common = math.gcd(*weights)
    light = [weight // common for weight in weights]
    equal = all(weight == 1 for weight in light)
    for block in range((shards + 7) // 8):
        prefix = _PLACEMENT_TAG + block.to_bytes(4, "big")
        words = [_HASH_WORDS.unpack(blake2b(prefix + key).digest()) for key in keys]
        for column in list(zip(*words, strict=True))[: shards - 8 * block]:
            draws = [word >> 11 or 1 for word in column]
            yield _by_draw(draws, keys) if equal else _by_score(draws, light, keys)


def _by_draw(draws: list[int], keys: Sequence[bytes]) -> list[int]:
    """Return the order for equal weights. The higher draw has the higher score then, so no logarithm is needed."""
    order = sorted(range(len(draws)), key=draws.__getitem__, reverse=True)
    if len(set(draws)) < len(draws):
        order.sort(key=lambda i: (-draws[i], keys[i]))
    return order


def _by_score(draws: list[int], weights: list[int], keys: Sequence[bytes]) -> list[int]:
    log = math.log
    scores = [-weight / log(draw / _UNIT) for weight, draw in zip(weights, draws, strict=True)]
    order = sorted(range(len(draws)), key=scores.__getitem__, reverse=True)
    ranked = [scores[i] for i in order]
    if any(a - b <= a * _CLOSE for a, b in pairwise(ranked)):

        def compare(a: int, b: int) -> int:
            if abs(scores[a] - scores[b]) > _CLOSE * max(scores[a], scores[b]):
                return -1 if scores[a] > scores[b] else 1
            return compare_exactly((draws[a], weights[a], keys[a]), (draws[b], weights[b], keys[b]))

        order.sort(key=cmp_to_key(compare))
    return order


def compare_exactly(a: tuple[int, int, bytes], b: tuple[int, int, bytes]) -> int:
    """Compare two nodes, each given as (draw, weight, key). The result is negative if `a` comes first."""
    (draw_a, weight_a, key_a), (draw_b, weight_b, key_b) = a, b
    left = draw_a**weight_b << 53 * weight_a
    right = draw_b**weight_a << 53 * weight_b
    if left != right:
        return -1 if left > right else 1
    return (key_a > key_b) - (key_a < key_b)


def _spread(order: list[int], zones: Sequence[str], n: int) -> tuple[int, ...]:
    taken: dict[str, int] = {}
    ranked = []
    for position, node in enumerate(order):
        rank = taken.get(zones[node], 0)
        taken[zones[node]] = rank + 1
        ranked.append((rank, position))
    ranked.sort()
    return tuple(order[position] for position in sorted(position for _, position in ranked[:n]))
