"""Tries a user's merge rule on sample values."""

from collections.abc import Callable, Iterable
from copy import deepcopy
from itertools import permutations
from typing import Any, Final

from quorumcache.client.collections.siblings import Merge, Sibling, Values
from quorumcache.errors import Misuse

MERGE_SAMPLES_MAX: Final = 20


def check_merge(merge: Merge, samples: Iterable[Any], *, key: Callable[[Any], Any] = lambda value: value) -> None:
    """Raise AssertionError with an example if the result of `merge` depends on order, grouping or repetition.

        check_merge(lambda carts: sorted(set().union(*carts)), [["tea"], ["milk"], ["tea", "jam"]])

    It tries all pairs and triples of 3 to 20 `samples`. Results count as equal if `key(result)` is equal. For a rule
    that looks at writers or times, give each sample as a `Sibling`. A merged value then has the writer "merger" and
    the latest time, because the client that merges signs it.
    """
    given = [each if isinstance(each, Sibling) else Sibling(each, "sample", 0) for each in samples]
    if not 3 <= len(given) <= MERGE_SAMPLES_MAX:
        raise Misuse(f"check_merge takes 3 to {MERGE_SAMPLES_MAX} sample values, not {len(given)}")

    def result(term: Any) -> Sibling:
        if isinstance(term, Sibling):
            return deepcopy(term)
        parts = [result(part) for part in term]
        return Sibling(merge(Values(parts)), "merger", max(part.time_us for part in parts) + 1)

    def text(term: Any) -> str:
        return repr(term.value) if isinstance(term, Sibling) else f"merge([{', '.join(map(text, term))}])"

    def compare(law: str, one: list[Any], other: list[Any]) -> None:
        first = key(result(one).value)
        second = key(result(other).value)
        if first != second:
            raise AssertionError(f"the rule depends on {law}:\n{text(one)} is {first!r}\n{text(other)} is {second!r}")

    for a, b in permutations(given, 2):
        compare("repetition", [a, b], [[a, b], [a, b]])
        compare("order", [a, b], [b, a])
    for a, b, c in permutations(given, 3):
        compare("order", [a, b, c], [b, c, a])
        compare("grouping", [a, b, c], [[a, b], c])
        compare("repetition", [a, b, c], [[a, b], [b, c]])
