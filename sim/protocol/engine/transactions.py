"""The feature "transactions": all clients run transactions, plain reads and plain writes on a few exact keys."""

from collections.abc import Callable
from typing import Final

from quorumcache.core.client.exact.draft import Replacement
from quorumcache.core.client.outcome import UNKNOWN, Committed, Decided, Failed, Found, Missed, Outcome, Versions
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, slot_of
from sim.base.record import Access
from sim.protocol.checkers.blocked import excuse_if_blocked, last_tries
from sim.protocol.engine.cluster import TRANSACTION_KEYS_MAX, Cluster
from sim.protocol.world.clients import ClientProcess
from sim.protocol.world.exact_client import EXACT

#: A run starts at most this many of these operations, because the search for a serial order takes more than linear
#: time.
_ACCESSES_MAX: Final = 400
_STALL_CHANCE: Final = 0.15
#: With the feature "expire", most values live for a random time below one of these.
_LIVES_US: Final = (30_000, 300_000, 3_000_000)


class TransactionLoad:
    """Starts the operations at random times, and notes in `cluster.accesses` those that may have taken effect."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._draw = draw = cluster.world.random("transactions")
        self._slots = account_slots(draw.choice((2, 3, TRANSACTION_KEYS_MAX)))
        self._stalls = cluster.world.random("stalls")
        self._values = 0
        for _ in range(min(cluster.config.operation_count // 2, _ACCESSES_MAX)):
            cluster.world.at(cluster.now_us + draw.randrange(cluster.plan.span_us), self._start)

    def audit(self) -> None:
        """Read and write all keys after the faults. That has to succeed if nodes have room, and no key is blocked."""
        cluster = self._cluster
        cluster.wait_for(lambda: not any(client.core.transactions for client in cluster.clients))
        began_us = cluster.now_us
        for _ in last_tries(cluster, self._slots):
            self._transact(cluster.clients[-1], self._slots, self._slots)
            cluster.wait_for(lambda: not cluster.clients[-1].core.transactions)
            if any(each.start_us > began_us and each.end_us for each in cluster.accesses):
                return
        if excuse := max(excuse_if_blocked(cluster, slot) for slot in self._slots):
            cluster.leave_out("transactions", excuse)
        elif any(cluster.room.was_refused(slot, began_us) for slot in self._slots):
            cluster.leave_out("transactions", "the last transaction at nodes without room")
        elif cluster.clients[-1].key.public in cluster.barred:
            cluster.leave_out("transactions", "the last transaction of a writer that lost its right")
        else:
            cluster.fail("transactions", "a transaction without rivals keeps failing although the network has healed")

    def _start(self, _first: object, _second: object) -> None:
        draw = self._draw
        client = draw.choice(self._cluster.clients)
        chance = draw.random()
        slots = draw.sample(self._slots, draw.randint(1, len(self._slots)))
        if chance < 0.3:
            self._get(client, slots[0])
        elif chance < 0.4:
            self._replace(client, slots[0])
        else:
            self._transact(client, slots, slots[: draw.randint(0, 3)])

    def _new_value(self) -> bytes | None:
        self._values += 1
        value = None if self._draw.random() < 0.15 else b"value %d" % self._values
        if value and "expire" in self._cluster.plan.features and self._draw.random() < 0.7:
            self._cluster.expiries_us[value] = self._cluster.now_us + self._draw.randrange(self._draw.choice(_LIVES_US))
        return value

    def _change(self, value: bytes | None) -> Replacement:
        return change_for(value, self._cluster.expiries_us.get(value or b"", 0))

    def _get(self, client: ClientProcess, slot: bytes) -> None:
        cluster = self._cluster
        start_us = self._cluster.now_us

        def end(outcome: Outcome) -> None:
            is_absent = isinstance(outcome, Missed) and outcome.vouchers >= client.configuration.q
            if isinstance(outcome, Found) or is_absent:
                value = outcome.salted[SALT_BYTES:] if isinstance(outcome, Found) else None
                cluster.accesses.append(Access({slot: value}, {}, start_us, cluster.now_us))

        transactions = client.core.transactions
        (transactions.read_value if slot in transactions.releasing else client.core.read)(slot, client.token(end))

    def _replace(self, client: ClientProcess, slot: bytes) -> None:
        access = Access({}, {}, self._cluster.now_us)
        value = self._new_value()

        def change(header: bytes, salted: bytes, _cluster_us: int) -> Replacement:
            access.reads, access.writes = {slot: salted[SALT_BYTES:] if header else None}, {slot: value}
            return self._change(value)

        client.core.exact(slot, change, client.token(self._note(access)))

    def _transact(self, client: ClientProcess, read: list[bytes], written: list[bytes]) -> None:
        def commit(outcome: Outcome) -> None:
            if isinstance(outcome, Versions):
                found = outcome.by_slot
                writes = {slot: self._new_value() for slot in written}
                access = Access({slot: each.value for slot, each in found.items()}, writes, self._cluster.now_us)
                client.core.transactions.commit(
                    {slot: each.version for slot, each in found.items()},
                    {slot: self._change(value) for slot, value in writes.items()},
                    client.token(self._note(access)),
                )
                if "sessions" in self._cluster.features and len(writes) > 1 and self._stalls.random() < _STALL_CHANCE:
                    # The decision follows five to seven round trips later.
                    delay_us = int(client.core.round_us * self._stalls.uniform(2, 8))
                    self._cluster.world.at(self._cluster.now_us + delay_us, self._stall, client)

        client.core.transactions.read(read, client.token(commit))

    def _stall(self, client: ClientProcess, _second: object) -> None:
        """Cut `client` off for a little longer than an operation may take."""
        cluster = self._cluster
        if cluster.phase == "faults":
            pairs = [(client.address, node.number) for node in cluster.nodes]
            pairs += [(node, address) for address, node in pairs]
            cluster.network.cut(pairs)
            length_us = int(cluster.op_time_us * self._stalls.uniform(1, 1.3))
            cluster.record.lasting_fault((cluster.now_us, "stall", client.number, ""), cluster.now_us + length_us)
            cluster.world.at(cluster.now_us + length_us, lambda *_: cluster.network.mend(pairs))

    def _note(self, access: Access) -> Callable[[Outcome], None]:
        """Add `access` to the history, and return the function that takes its outcome."""
        self._cluster.accesses.append(access)

        def end(outcome: Outcome) -> None:
            if isinstance(outcome, Committed | Decided):
                access.end_us = self._cluster.now_us
            elif not (isinstance(outcome, Failed) and outcome.kind == UNKNOWN):
                self._cluster.accesses.remove(access)

        return end


def account_slots(count: int) -> list[bytes]:
    """Return the first `count` slots that transactions use."""
    return [slot_of(EXACT.encode(), b"account %d" % number) for number in range(count)]


def change_for(value: bytes | None, expires_at_us: int = 0) -> Replacement:
    """Return the change that writes `value`, or deletes the key if that is None."""
    return Replacement(DELETE) if value is None else Replacement(PUT, value, expires_at_us)
