"""§9 and decision 0027: at most one successor is ever complete, whatever administrators sign and withdraw.

Administrators who signed different drafts can also agree on one again.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import combinations

import pytest

from quorumcache.core.config import Configuration, from_document
from quorumcache.core.proofs.withdrawals import (
    Notes,
    SignedAnother,
    Withdrawal,
    needed_to_withdraw,
    withdrawal_string,
    withdrawn_by,
)
from quorumcache.errors import ConfigurationError
from tests.core.documents import document, key
from tests.core.signatures import mac, verify

FIRST = from_document(document(nodes=4))

#: One administrator: the notes that its key keeps, and all drafts that the key has ever signed.
Admin = tuple[Notes, frozenset[bytes]]
World = tuple[Admin, ...]
FRESH = b"fresh"


def administered(n: int, m: int) -> Configuration:
    return replace(FIRST, admins=tuple(key(f"admin {i}") for i in range(n)), admins_needed=m)


def is_withdrawn(world: World, needed: int, draft: bytes) -> bool:
    """Return whether at least `needed` administrators withdrew the draft.

    The search assumes that each administrator knows all withdrawals. This is the worst case for safety, because an
    administrator who knows fewer may sign fewer other drafts.
    """
    return sum(draft in notes.withdrawn for notes, _ in world) >= needed


def signers(world: World, draft: bytes) -> set[int]:
    return {i for i, (_, copies) in enumerate(world) if draft in copies}


def sign(world: World, needed: int, who: int, draft: bytes) -> World:
    notes, copies = world[who]
    then = notes.sign(draft, partial(is_withdrawn, world, needed))
    return (*world[:who], (then, copies | {draft}), *world[who + 1 :])


def withdraw(world: World, who: int, draft: bytes, *, is_deleted: bool = False) -> World:
    notes, copies = world[who]
    then = notes.withdraw(draft, is_deleted=is_deleted)
    return (*world[:who], (then, copies - {draft}), *world[who + 1 :])


def steps(world: World, needed: int, drafts: list[bytes], takes_back: bool) -> Iterator[World]:
    """Yield each state that one more signature or withdrawal leads to."""
    for who in range(len(world)):
        for draft in drafts:
            ways: list[Callable[[], World]] = [
                partial(sign, world, needed, who, draft),
                partial(withdraw, world, who, draft, is_deleted=takes_back),
            ]
            for way in ways:
                try:
                    yield way()
                except ConfigurationError:
                    continue


def canonical(world: World) -> World:
    """Return `world` with its administrators sorted. They are interchangeable, so the search needs only one order."""
    return tuple(sorted(world, key=lambda x: (x[0].signed, sorted(x[0].withdrawn), sorted(x[1]))))


def worlds(n: int, needed: int, drafts: int, takes_back: bool) -> set[World]:
    """Return every state that administrators can reach, in any order, if `needed` withdrawals end a draft."""
    names = [bytes([i]) for i in range(drafts)]
    start: World = ((Notes(), frozenset()),) * n
    found, todo = {start}, [start]
    while todo:
        for world in steps(todo.pop(), needed, names, takes_back):
            kept = canonical(world)
            if kept not in found:
                found.add(kept)
                todo.append(kept)
    return found


def complete(world: World, m: int) -> set[bytes]:
    drafts = {draft for _, copies in world for draft in copies}
    return {draft for draft in drafts if len(signers(world, draft)) >= m}


CASES = [
    (n, m, drafts, takes_back)
    for n, m, drafts in [(1, 1, 3), (2, 2, 3), (3, 2, 2), (3, 3, 2), (4, 3, 2), (4, 4, 2)]
    for takes_back in (False, True)
]


@pytest.mark.parametrize(("n", "m", "drafts", "takes_back"), [*CASES, (3, 2, 3, False)])
def test_at_most_one_successor_is_complete_and_administrators_are_never_stuck(
    n: int, m: int, drafts: int, takes_back: bool
) -> None:
    """In all orders of signing and withdrawing, at most one successor is complete.

    Any m administrators can still complete a fresh draft, by withdrawing the earlier drafts. The exception is an
    earlier draft that the absent administrators could complete.
    """
    needed = needed_to_withdraw(administered(n, m))
    for world in worlds(n, needed, drafts, takes_back):
        done = complete(world, m)
        assert len(done) <= 1
        for size in range(m, n + 1):
            for there in combinations(range(n), size):
                if not done:
                    go_on(tuple(world[i] for i in there), m, needed, away=n - size)


def go_on(there: World, m: int, needed: int, *, away: int) -> None:
    """Let the administrators withdraw each draft that they did not sign, and sign a fresh one.

    Withdrawals of absent administrators are not known.
    """
    for draft in {draft for _, copies in there for draft in copies}:
        if is_withdrawn(there, needed, draft):
            continue
        if len(signers(there, draft)) + away >= m:
            return  # An absent administrator may have completed it, or may still do so.
        for i in set(range(len(there))) - signers(there, draft):
            there = withdraw(there, i, draft)
    for i in range(len(there)):
        there = sign(there, needed, i, FRESH)
    assert complete(there, m) == {FRESH}


def test_with_one_withdrawal_less_two_successors_are_complete() -> None:
    """With one withdrawal fewer, two successors can be complete. So the search above finds violations.

    For example: a1 signs A, a2 withdraws it, a1 and a2 sign B, and a3 signs A.
    """
    assert any(len(complete(world, 2)) > 1 for world in worlds(3, needed_to_withdraw(administered(3, 2)) - 1, 2, False))


def test_a_key_refuses_a_second_draft_and_names_the_first() -> None:
    notes = Notes().sign(b"a", lambda draft: False)
    with pytest.raises(SignedAnother) as problem:
        notes.sign(b"b", lambda draft: False)
    assert problem.value.draft == b"a"
    with pytest.raises(ConfigurationError, match="every copy"):
        notes.withdraw(b"a", is_deleted=False)
    with pytest.raises(ConfigurationError, match="can never be completed"):
        notes.sign(b"b", lambda draft: draft == b"b")
    second = notes.sign(b"b", lambda draft: draft == b"a")
    # The key has signed this draft, so it may sign it again without any withdrawal.
    assert second.sign(b"b", lambda draft: False) == second
    with pytest.raises(ConfigurationError, match="can never sign it"):
        notes.withdraw(b"a", is_deleted=True).sign(b"a", lambda draft: False)


def test_only_administrators_withdrawals_of_this_very_draft_and_predecessor_count() -> None:
    """A withdrawal counts only for its own draft and predecessor, and only if an administrator gave it."""
    draft, other = key("draft"), key("other")

    def withdrawal(admin: bytes, after: bytes, of: bytes, message: bytes) -> Withdrawal:
        return Withdrawal(after, of, admin, mac(admin, message))

    config = administered(3, 2)
    first, second, third = config.admins
    message = withdrawal_string(config.digest, draft)
    found = [
        withdrawal(second, config.digest, draft, message),
        withdrawal(second, config.digest, draft, message),
        withdrawal(key("stranger"), config.digest, draft, message),
        withdrawal(first, config.digest, draft, withdrawal_string(config.digest, other)),
        withdrawal(first, config.digest, other, withdrawal_string(config.digest, other)),
        withdrawal(third, other, draft, withdrawal_string(other, draft)),
    ]
    assert withdrawn_by(draft, config, found, verify) == (second,)
