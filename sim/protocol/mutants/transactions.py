"""Mutants of transactions (§18).

The exhaustive search catches the mutants that name a `world`. Seeded runs catch the others.
"""

from typing import Any, Final

import msgspec

from quorumcache.core.client import coordinator
from quorumcache.core.client.exact import draft
from quorumcache.core.client.outcome import Conflict
from quorumcache.core.client.transaction import commit, resolve
from quorumcache.core.client.transaction.commit import TransactionCommit
from quorumcache.core.client.transaction.marks import Seen
from quorumcache.core.client.transaction.steps import Actor
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_WITH_TRANSACTIONS: Final[dict[str, Any]] = {"features": ("exact", "transactions", "client_crash")}


def _returning(result: object) -> Any:
    """Return a replacement for a part of a transaction. It reads and swaps nothing, and returns `result`."""

    def program(*_arguments: object) -> Any:
        yield from ()
        return result

    return program


def _ignoring_the_result(program: Any) -> Any:
    def mutant(*arguments: object) -> Any:
        yield from program(*arguments)

    return mutant


@add("18, rule 1: a transaction compares the versions that it read", fast=True, **_WITH_TRANSACTIONS)
def _versions_not_compared(patches: Patches) -> None:
    patches.set(TransactionCommit, "_conflict", lambda self, seen: Conflict({}))


@add("18, rule 7: reads do not return a mark", **_WITH_TRANSACTIONS)
def _read_returns_a_mark(patches: Patches) -> None:
    patches.set(coordinator, "header_is_mark", lambda header: False)


@add("18, rule 7: only swaps replace a mark", **_WITH_TRANSACTIONS)
def _write_replaces_a_mark(patches: Patches) -> None:
    patches.set(draft, "header_is_mark", lambda header: False)


@add("18: a miss counts only if q nodes vouch for it", world="false-miss")
def _any_miss_counts(patches: Patches) -> None:
    patches.set(Actor, "is_certain", lambda self, miss: True)


@add("18, rule 1: a transaction without marks reads its slots again", world="outdated-reads")
def _recent_entries_replace_every_read(patches: Patches) -> None:
    def run(self: TransactionCommit) -> Any:
        yield from self._actor.read(self._expected)  # The search needs a step, and the mutant ignores its result.
        return (yield from self._attempt(self._actor.recent, 0))

    patches.set(TransactionCommit, "run", run)


@add("18, rule 6: the caller hears of a commit only after the decision", world="reader")
def _answers_before_the_decision(patches: Patches) -> None:
    @patches.around(TransactionCommit, "_decide")
    def mutant(decide: Any, self: TransactionCommit, *arguments: Any) -> Any:
        self._actor.outcome = self._committed
        yield from self._actor.read(self._marked)
        return (yield from decide(self, *arguments))


@add("18, rule 2: go on only if all marks are stored", world="unknown-outcomes")
def _decides_without_all_marks(patches: Patches) -> None:
    @patches.around(TransactionCommit, "_mark")
    def mutant(mark: Any, self: TransactionCommit, identity: Any, anchor: bytes, *rest: Any) -> Any:
        refusal = yield from mark(self, identity, anchor, *rest)
        return None if anchor in self._marked else refusal


@add("18, rule 2: marks expire no earlier than their contents", world="reader-of-new-keys")
def _marks_expire_early(patches: Patches) -> None:
    patches.set(commit, "last_expiry_us", lambda contents, least_us: least_us)


@add("18, rule 3: a slot that was only read must have no mark", world="write-skew")
def _validation_accepts_marks(patches: Patches) -> None:
    patches.wrap(commit, "is_unchanged", lambda real: lambda before, now: bool(now.mark) or real(before, now))


@add("18, rule 3: a slot without a value must keep its header", world="missing-keys")
def _validation_ignores_tombstones(patches: Patches) -> None:
    patches.set(commit, "is_unchanged", lambda before, now: now.mark is None and now.version == before.version)


@add("18, rule 3: a transaction without writes reads missing keys twice", world="missing-keys")
def _missing_keys_read_once(patches: Patches) -> None:
    patches.set(TransactionCommit, "_confirm_reads", _returning(None))


@add("18, rule 4: decide within 2 op_time, or never", world="reader-of-new-keys")
def _decides_at_any_time(patches: Patches) -> None:
    patches.set(commit, "OP_TIMES_MAX", 10**6)


@add("18, rule 5: a transaction is committed only if the anchor's swap wins", world="reader")
def _lost_decision_counts(patches: Patches) -> None:
    def make(release: Any) -> Any:
        return lambda *given: (release if given[2] in given[3] else _returning(None))(*given)

    patches.wrap(TransactionCommit, "_decide", _ignoring_the_result)
    patches.wrap(commit, "release", make)


@add("18, rule 5: an unconfirmed decision may have won", world="unknown-outcomes")
def _unknown_decision_is_undone(patches: Patches) -> None:
    patches.set(TransactionCommit, "_find_out", _returning(Conflict({})))


@add("18, rule 6: release the anchor last", world="reader")
def _anchor_released_with_the_others(patches: Patches) -> None:
    def release(actor: Actor, identity: Any, _anchor: bytes, seen: Any) -> Any:
        yield actor.store(seen, {slot: mark.new for slot, mark in resolve.marks_of(identity, seen).items()})

    patches.set(commit, "release", release)


@add("18, rule 7: a reader with the right to write waits until a mark is gone", world="real-time")
def _reader_does_not_wait(patches: Patches) -> None:
    patches.wrap(Actor, "may", lambda may: lambda self, role, slot: bool(self.outcome) and may(self, role, slot))
    patches.set(resolve, "_may_commit_earlier", lambda actor, anchor: False)  # Rule 11 would make it wait too.


@add("18, rule 8: the anchor's mark has to be of the same transaction", world="same-anchor")
def _any_mark_decides(patches: Patches) -> None:
    patches.set(resolve, "marks_of", lambda identity, seen: {s: each.mark for s, each in seen.items() if each.mark})


@add("18, rule 9: undo a mark only after the abort has won", world="unknown-outcomes")
def _lost_abort_counts(patches: Patches) -> None:
    @patches.around(resolve, "abort")
    def mutant(abort: Any, *arguments: object) -> Any:
        yield from abort(*arguments)
        return True


@add("18, rule 10: keep the anchor's mark from arriving late", world="reader")
def _unmarked_anchor_left_alone(patches: Patches) -> None:
    def make(abort: Any) -> Any:
        return lambda actor, identity, anchor, seen: abort(actor, identity, anchor, seen if seen.mark else Seen(b"?"))

    patches.wrap(resolve, "abort", make)


@add("18, rule 11: a read without rights asks the anchor", world="reader-without-rights")
def _peek_ignores_the_anchor(patches: Patches) -> None:
    @patches.around(resolve, "_peek")
    def mutant(peek: Any, *arguments: object) -> Any:
        peeked = yield from peek(*arguments)
        return {s: msgspec.structs.replace(e, content=e.mark.old or e.content) for s, e in peeked.items()}


@add("18, rule 11: no old content while the transaction's reads can change", world="real-time-without-rights")
def _peek_ignores_real_time(patches: Patches) -> None:
    patches.set(resolve, "_may_commit_earlier", lambda actor, anchor: False)
