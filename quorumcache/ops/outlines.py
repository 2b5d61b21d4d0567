"""Reads many small counters, sets, maps and siblings in one round trip, with their certificates.

A node's *outline* of a small key has all its entries. If q nodes show the same ones, these are settled, as in the fast
round of a client's read (§6). The caller reads each other key alone: a large one, or one that is changing.
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import is_gone
from quorumcache.core.config import Configuration
from quorumcache.core.model import Entry, Malformed, digest_of, header_slot
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.round_trips import fitted
from quorumcache.core.types.revoked import is_dropped
from quorumcache.net.dialing.peers import Peers
from quorumcache.ops.backup_file import is_field_of
from quorumcache.wire.keys import SigningKey

#: The most keys of a batch. It keeps one outline of each, which has at most `OUTLINE_BYTES_MAX`.
BATCH_KEYS_MAX: Final = 64
#: A batch aims at so many bytes from each node, or at fewer if the link is slow.
BATCH_BYTES: Final = 256 << 10
#: About the size of an entry's certificate.
_CERTIFICATE_BYTES: Final = 600


@dataclass
class _Question:
    """The open request for one key."""

    slot: bytes
    owing: set[int]
    #: The digest of the shown headers -> the number of nodes that have shown them.
    votes: Counter[bytes] = field(default_factory=Counter)
    #: The valid outline with the most votes, and the digest of its headers.
    entries: list[Entry] = field(default_factory=list)
    digest: bytes = b""


class OutlineReader:
    """Reads in the epoch of `configuration`. Enter `peers` first."""

    def __init__(
        self, configuration: Configuration, key: SigningKey | None, verifier: Verifier, cluster_us: Callable[[], int]
    ) -> None:
        self._configuration = configuration
        self._verifier = verifier
        self._cluster_us = cluster_us
        self._ids = itertools.count(1)
        self._questions: dict[int, _Question] = {}
        self._end_s = 0.0
        self._batch_keys = 1
        self.peers = Peers(configuration, range(len(configuration.nodes)), key, self._questions.__contains__)
        self.peers.on_reply = self._receive

    async def read(self, slots: Sequence[bytes]) -> AsyncIterator[tuple[bytes, list[Entry] | None]]:
        """Yield each of `slots` with its base and fields, or with None if it has to be read alone."""
        while slots:
            batch, slots = slots[: self._batch_keys], slots[self._batch_keys :]
            began_s = time.monotonic()
            questions = await self._ask(batch)
            took_s = time.monotonic() - began_s
            self._fit_batch([entry for each in questions for entry in each.entries], len(batch), took_s)
            for each in questions:
                is_live = self._is_settled(each) and not is_gone(each.entries[0].header, self._cluster_us())
                yield each.slot, each.entries if is_live else None

    async def _ask(self, slots: Sequence[bytes]) -> list[_Question]:
        configuration = self._configuration
        clock = asyncio.get_running_loop().time
        began_s = clock()
        self._end_s = began_s + configuration.op_time_us / 1e6
        for slot in slots:
            nodes = tuple(node for node in configuration.group_of(slot).members if not self.peers.links[node].is_away)
            request = m.Outline(next(self._ids), configuration.digest, slot)
            self._questions[request.id] = _Question(slot, set(nodes))
            self.peers.send([(nodes, request)])

        questions = list(self._questions.values())
        while clock() < self._end_s and (unsettled := list(filter(self._may_settle, questions))):
            if all(each.votes.total() >= configuration.q for each in unsettled):
                # The last nodes may be silent, so they get only as much time again.
                self._end_s = min(self._end_s, 2 * clock() - began_s)
            await self.peers.heard(self._end_s - clock())
        self._questions.clear()
        for link in self.peers.links.values():
            link.forget()
        return questions

    def _is_settled(self, question: _Question) -> bool:
        return bool(question.entries) and question.votes[question.digest] >= self._configuration.q

    def _may_settle(self, question: _Question) -> bool:
        agreeing_count = max(question.votes.values(), default=0)
        return agreeing_count < self._configuration.q <= agreeing_count + len(question.owing)

    def _receive(self, node: int, reply: m.AnyReply) -> None:
        question = self._questions.get(reply.id)
        is_late = asyncio.get_running_loop().time() >= self._end_s
        if question is None or node not in question.owing or is_late:
            return
        question.owing.remove(node)
        entries = _entries_in(reply)
        digest = digest_of(b"".join(digest_of(entry.header) for entry in entries))
        question.votes[digest] += 1
        is_leading = question.votes[digest] > question.votes[question.digest]
        if entries and is_leading and self._are_valid(question.slot, entries):
            question.entries = entries
            question.digest = digest

    def _are_valid(self, slot: bytes, entries: list[Entry]) -> bool:
        base, *fields = entries
        try:
            for entry in entries:
                self._verifier.check_entry(entry)
        except Malformed:
            return False  # The node lies, or this client lacks an earlier epoch.
        are_fields = all(is_field_of(base, x) and not is_dropped(self._configuration, x.header) for x in fields)
        return header_slot(base.header) == slot and are_fields

    def _fit_batch(self, entries: list[Entry], keys_count: int, took_s: float) -> None:
        size = _size_of(entries) + _CERTIFICATE_BYTES * len(entries)
        fitting = keys_count * BATCH_BYTES // max(1, size)
        timely = fitted(self._batch_keys, keys_count, took_s * 1e6, self._configuration.op_time_us, growth_max=2)
        self._batch_keys = max(1, min(fitting, timely, BATCH_KEYS_MAX))


def _entries_in(reply: m.AnyReply) -> list[Entry]:
    """Return the base and the fields in the outline of a small key. Any other reply has none."""
    if type(reply) is not m.OutlineReply or reply.base is None or reply.buckets:
        return []
    return [reply.base, *reply.entries] if _size_of(reply.entries) < m.OUTLINE_BYTES_MAX else []


def _size_of(entries: list[Entry]) -> int:
    return sum(len(entry.header) + len(entry.salted) for entry in entries)
