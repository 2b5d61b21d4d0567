"""Measures how the CPU time of one node grows with its keys: for a prefix, and for its longest step.

The node runs in this process, without sockets, storage or signatures. Keys come in batches of 64, which is as much as a
real node handles in one step. A recovering peer asks for all checksums, and for the entries of 64 shards.

    python -m bench growth [--keys N]
"""

import argparse
import time
from collections.abc import Callable
from typing import Any, Final

from bench.cluster import make_cluster
from quorumcache.core import merkle, model
from quorumcache.core import messages as m
from quorumcache.core.node.handlers.reports import SUM_BYTES
from quorumcache.core.node.node import Node
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store import order
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.quorum import full_bitmap
from quorumcache.node.garbage_collection import collect_seldom

_BATCH: Final = 64
_START_US: Final = 1_700_000_000_000_000
_END_US: Final = _START_US + 7_200_000_000


class TimedNode:
    """A node, and the CPU times of its steps."""

    def __init__(self) -> None:
        signed, _, writer = make_cluster(1)
        configuration, self.writer, self.now_us = signed.configuration, writer.public, _START_US
        self.digest, self.group = configuration.digest, configuration.shard_groups[0].id
        verifier, limits = Verifier(lambda *_: True, [configuration]), NodeLimits(bytes_max=1 << 40)
        self.node = Node(configuration, 0, lambda _: bytes(64), verifier, started_us=None, limits=limits)
        self.steps_s: list[float] = []

    def step(self, work: Callable[..., Any], *arguments: object) -> Any:
        """Return the result of `work`, and note its time."""
        began_s = time.thread_time()
        result = work(*arguments)
        self.steps_s.append(time.thread_time() - began_s)
        return result

    def ask(self, request: m.Request) -> Any:
        """Return the node's reply."""
        return self.step(self.node.handle, request, self.now_us)

    def show(self, name: str) -> None:
        """Print a row about the steps since the previous row."""
        count = len(self.node.slots.current)
        print(f"| {name} | {count:,} | {sum(self.steps_s):.4f} | {max(self.steps_s):.4f} |", flush=True)
        self.steps_s.clear()

    def write(self, prefix: bytes, numbers: range) -> None:
        """Write keys that all expire at the same time."""
        value_hash, signature = model.value_hash_of(bytes(144)), bytes(64)
        for at in range(0, len(numbers), _BATCH):
            self.now_us += 10_000
            stamp = model.stamp_of(self.now_us, self.writer, 1)
            slots = [model.slot_of(b"default", b"%s%d" % (prefix, number)) for number in numbers[at : at + _BATCH]]
            headers = [model.encode_header(slot, stamp, model.PUT, value_hash, 128, _END_US) for slot in slots]
            self.ask(m.Prepare(1, self.digest, self.group, writer=self.writer, signature=signature, headers=headers))
            leaves = b"".join(map(model.digest_of, headers))
            grants = tuple(model.Grant(node, full_bitmap(len(slots)), signature) for node in range(3))
            signed = (merkle.root_of(leaves), len(slots), self.writer, signature, grants)
            items = [m.Item(position, header, bytes(144)) for position, header in enumerate(headers)]
            bundle = m.Bundle(model.Certificate(self.digest, self.group, *signed), leaves, items)
            assert set(self.ask(m.Commit(1, self.digest, [bundle])).codes) == {m.OK}

    def serve_recovery(self) -> None:
        """Answer the requests of a recovering peer."""
        first, count = 0, len(self.node.slots.shards)
        while first < count:
            first += len(self.ask(m.ShardSums(1, self.digest, first, count - first)).sums) // SUM_BYTES
        for shard in range(64):
            after = b""
            while (page := self.ask(m.Report(1, self.digest, shard, after))).more:
                after = model.header_slot(page.entries[-1].header)


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000, metavar="N", help="default: 1,000,000")
    count = parser.parse_args().keys
    collect_seldom()
    timed = TimedNode()
    slots = timed.node.slots
    print("| work | keys afterwards | CPU time, s | longest step, s |\n|---|---:|---:|---:|")
    timed.write(b"user:7:", range(10))
    for numbers in (range(count // 10), range(count // 10, count)):
        timed.write(b"page:", numbers)
        timed.show("fill")
        start = m.Position(0)
        while start:
            start = timed.ask(m.Scan(1, timed.digest, timed.group, b"default", b"user:7:", start, 1000)).stop
        timed.show("list ten keys by prefix")
    timed.serve_recovery()
    timed.show("answer a recovering peer")
    slots.memory.bytes_max = slots.memory.bytes_used
    slots.memory.touched([*slots.current] * 2)
    timed.write(b"more:", range(count // 50))
    timed.show("evict after all keys were used")
    saving = order.saving(slots.memory)
    while not timed.step(next, saving):
        pass
    saving.close()
    timed.show("save the order of eviction")
    while slots.current:
        timed.step(timed.node.tick, _END_US + 60_000_000)
    timed.show("all keys expire")


if __name__ == "__main__":
    main()
