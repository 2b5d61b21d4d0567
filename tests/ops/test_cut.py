"""A cut has all writes of a transaction or none, however the steps of transactions and of the backup interleave."""

import random
from collections.abc import Iterator

import msgspec
import pytest

from quorumcache.core.client.transaction.marks import Content, Mark, Seen, TransactionIdentity, seen_in
from quorumcache.core.model import PUT, SALT_BYTES, encode_header, header_is_mark, slot_of, stamp_of, value_hash_of
from quorumcache.core.proofs.lineage import successor_of
from quorumcache.ops import cut
from quorumcache.ops.cut import CutSearch, ReadSummary, content_of, decision_in

WRITER = bytes(32)
BALANCE = 100
STEP_S = 0.001


class Bank:
    """Accounts in exact slots. Each step of a transfer (§18) or of a backup is one step of a generator."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now_s = 0.0
        self.feed: list[bytes] = []
        self.slots: dict[bytes, Seen] = {}
        self.keys = [b"%d" % number for number in range(self.random.choice((2, 4, 12)))]
        for key in self.keys:
            self.store(key, self.content(BALANCE))

    def content(self, balance: int) -> Content:
        return Content(self.random.randbytes(SALT_BYTES) + b"%d" % balance, 0)

    def header(self, key: bytes, salted: bytes, *, is_mark: bool) -> bytes:
        slot, value_hash = slot_of(b"exact", key), value_hash_of(salted)
        stamp = stamp_of(len(self.feed) + 1, WRITER, int.from_bytes(value_hash[:8]) if is_mark else 1)
        after = successor_of(self.slots[slot].header if slot in self.slots else b"")
        return encode_header(slot, stamp, PUT, value_hash, len(salted) - SALT_BYTES, 0, after)

    def store(self, key: bytes, what: Content | Mark) -> None:
        salted = bytes(SALT_BYTES) + what.change(0).value if isinstance(what, Mark) else what.salted
        self.feed.append(self.header(key, salted, is_mark=isinstance(what, Mark)))
        self.slots[slot_of(b"exact", key)] = seen_in(self.feed[-1], salted)

    def transfers(self) -> Iterator[None]:
        while True:
            keys = self.random.sample(self.keys, min(len(self.keys), self.random.choice((2, 3))))
            identity = TransactionIdentity(WRITER, self.random.randbytes(16), 0, keys[0], b"")
            amounts = dict(zip(keys, (1 - len(keys), 1, 1), strict=False))
            marks: dict[bytes, Mark] = {}
            for key in self.random.sample(keys, len(keys)):
                yield
                if (old := self.slots[slot_of(b"exact", key)].content) is None:
                    break
                marks[key] = Mark(identity, old, self.content(int(old.salted[SALT_BYTES:]) + amounts[key]))
                self.store(key, marks[key])
            commits = len(marks) == len(keys) and self.random.random() < 0.9
            yield
            if commits:
                self.store(keys[0], msgspec.structs.replace(marks[keys[0]], old=None, is_committed=True))
            for key in reversed([key for key in keys if key in marks]):
                yield
                self.store(key, (marks[key].new if commits else marks[key].old) or self.content(0))

    def backup(self, sums: list[int]) -> Iterator[None]:
        """Add the sum of each cut to `sums`."""
        search, heard, copies = CutSearch(op_time_s=1), len(self.feed), {}
        for slot in self.slots:
            yield
            copies[slot] = self.slots[slot]
        changed = {slot for slot, seen in copies.items() if seen.mark}
        while True:
            began_s = self.now_s
            yield
            lies = [self.header(self.random.choice(self.keys), b"a lie" * 4, is_mark=True)] * (
                self.random.random() < 0.1
            )
            search.forget(self.now_s)
            for header in filter(header_is_mark, self.feed[heard:] + lies):
                search.hear(header, self.now_s)
            heard, read = len(self.feed), {}
            wanted, changed = sorted({*search.wanted(), *changed}), set()
            for slot in self.random.sample(wanted, len(wanted)):
                yield
                read[slot] = self.slots[slot]
            if search.take({slot: ReadSummary.of(seen) for slot, seen in read.items()}, began_s, self.now_s):
                sums.append(sum_of(copies))
            copies |= read

    def run(self) -> list[int]:
        """Let transfers and a backup run at changing speeds, with pauses. Return the sums of all cuts."""
        sums: list[int] = []
        actors = [self.backup(sums), *(self.transfers() for _ in range(self.random.randint(1, 4)))]
        for _ in range(10):
            speeds = [self.random.choice((1, 4, 16)), *(self.random.choice((0, 1, 1, 1)) for _ in actors[1:])]
            for actor in self.random.choices(actors, speeds, k=60):
                self.now_s += STEP_S
                next(actor)
        return sums


def sum_of(copies: dict[bytes, Seen]) -> int:
    decided = set(map(decision_in, copies.values()))
    contents = [content_of(seen, lambda mark: mark.identity in decided) for seen in copies.values()]
    return sum(int(content.salted[SALT_BYTES:]) for content in contents if content)


def check(seeds: range) -> int:
    """Return the number of cuts."""
    count = 0
    for seed in seeds:
        bank = Bank(seed)
        sums = bank.run()
        assert set(sums) <= {BALANCE * len(bank.keys)}, f"seed {seed}"
        count += len(sums)
    return count


@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 1500), marks=pytest.mark.thorough)])
def test_every_cut_keeps_the_sum_of_all_accounts(seeds: range) -> None:
    assert check(seeds) > 10 * len(seeds)


@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (CutSearch, "_is_cut", lambda _: True),
        (ReadSummary, "is_like", lambda *_: True),
        (cut, "_identities", lambda marks: {header: x.identity for header, x in marks.items() if x.identity}),
        (cut, "_identities", lambda marks: {header: x.identity or header for header, x in marks.items()}),
    ],
    ids=["any round", "no change counts", "unread marks do not count", "an unread mark is a transaction of its own"],
)
def test_a_broken_search_is_caught(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, broken: object) -> None:
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(AssertionError, match="seed"):
        check(range(40))


def test_rounds_that_a_pause_has_stretched_prove_nothing() -> None:
    search = CutSearch(op_time_s=1)
    verdicts = [search.take({}, now_s, now_s) for now_s in (0, 0.1, 3600, 3600.1, 3600.2)]
    assert verdicts == [False, False, False, False, True]
