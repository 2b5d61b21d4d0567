"""The feature "rights": clients and Byzantine writers try what sim/protocol/engine/rights.py allows and forbids."""

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Committed, Decided, Found, Listed, Versions, Written
from quorumcache.core.model import DELETE, PUT, parse_header, slot_of, slot_parts
from sim.protocol.engine import rights
from sim.protocol.engine.loads.base import Load, Program, Step, ask, call, read, write
from sim.protocol.engine.transactions import change_for
from sim.protocol.world.clients import ClientProcess

_TENANT_CALLS: Final = 60
_PRIVATE_KEYS: Final = (b"a", b"b", b"c", b"d", rights.SHARED.encode() + b"1", rights.SHARED.encode() + b"2")


class TenantLoad(Load):
    """Nobody reads or writes without the right, and no correct node stores a value beyond the limits."""

    def begin(self) -> None:
        """See `Load.begin`."""
        cluster = self.cluster
        self._tenant, self._guest = cluster.clients[-1], cluster.clients[0]
        self._spaces = [each for each in cluster.configuration.namespaces if each.name.startswith(rights.PRIVATE)]
        self.repeat(_TENANT_CALLS, self._try)

    def _may(self, writer: bytes, role: str, key: bytes) -> bool:
        """Return what the rights say, without using the core's table."""
        tenant, guest = (client.key.public for client in (self._tenant, self._guest))
        is_shared = writer == guest and key.startswith(rights.SHARED.encode())
        return writer == tenant or (is_shared and role != "delete") or (writer == guest and role == "read")

    def _try(self) -> Program[None]:
        cluster = self.cluster
        draw = self.draw
        client = draw.choice((self._tenant, self._tenant, self._tenant, self._guest, draw.choice(cluster.clients)))
        space = draw.choice(self._spaces)
        key = draw.choice(_PRIVATE_KEYS)
        slot = slot_of(space.name.encode(), key)
        if cluster.writers and draw.random() < 0.1:
            attacker = draw.choice(cluster.writers)
            proposal = attacker.propose(slot=slot)
            attacker.prepare(proposal, attacker.members(proposal))
            attacker.later(attacker.pause_us(), lambda each: attacker.commit(each, attacker.members(each)), proposal)
        role = draw.choice(("read", "read", "write", "write", "write", "delete"))
        is_done = yield from self._read(client, slot) if role == "read" else self._write(client, slot, role)
        if is_done and not self._may(client.key.public, role, key):
            cluster.fail("rights", f"client {client.number} could {role} {key!r} in {space.name}")
        self.finish()

    def _read(self, client: ClientProcess, slot: bytes) -> Program[bool]:
        """Read through the core, or past the core's own check of the rights. Return whether something was shown."""
        configuration, (namespace, key, _) = client.configuration, slot_parts(slot)
        group = configuration.group_of(slot)
        start = m.Position(configuration.shard_of(slot))
        node = self.draw.choice(group.members)
        kind, fields = self.draw.choice(
            (
                (m.ReadFull, ([slot],)),
                (m.Witness, (slot, bytes(32))),
                (m.Scan, (group.id, namespace, key, start, 1)),
                (m.Changes, (namespace, key, True, 0, 0)),
            )
        )
        steps: list[Step] = [
            read(client, slot),
            call(client, lambda core, token: core.scan(namespace, key, start, 4, token)),
        ]
        if not self.cluster.node_at(node, configuration).is_byzantine:
            steps += [ask(client, node, lambda number: kind(number, configuration.digest, *fields))] * 2
        outcome = yield self.draw.choice(steps)
        return isinstance(outcome, Found | Listed | m.Reply) and not isinstance(outcome, m.Reject)

    def _write(self, client: ClientProcess, slot: bytes, role: str) -> Program[bool]:
        draw = self.draw
        value = (
            None
            if role == "delete"
            else bytes(draw.choice((1, 20, rights.PRIVATE_BYTES_MAX, rights.PRIVATE_BYTES_MAX + 1)))
        )
        expires_at_us = self.cluster.now_us + draw.choice((1, 1, 3, 100)) * 1_000_000 if value else 0
        if not client.configuration.is_exact(slot):
            outcome = yield write(client, slot, PUT if value else DELETE, value or b"", expires_at_us)
            return isinstance(outcome, Written)
        change = change_for(value, expires_at_us)
        if draw.random() < 0.5:
            outcome = yield call(client, lambda core, token: core.exact(slot, lambda *_: change, token))
            return isinstance(outcome, Decided)
        slots = [slot, slot_of(slot_parts(slot)[0], _PRIVATE_KEYS[-1])]
        found = yield call(client, lambda core, token: core.transactions.read(slots, token))
        expected = {each: seen.version for each, seen in found.by_slot.items()} if isinstance(found, Versions) else {}
        writes = dict.fromkeys(slots, change)
        return isinstance(
            (yield call(client, lambda core, token: core.transactions.commit(expected, writes, token))), Committed
        )

    def finish(self) -> None:
        """Check the entries that correct nodes hold in the private namespaces."""
        for node in self.cluster.nodes:
            for _, stored in () if node.is_byzantine else node.node.slots:
                header = parse_header(stored.header)
                if not header.namespace.startswith(rights.PRIVATE.encode()):
                    continue
                role = "delete" if header.kind == DELETE else "write"
                key = slot_parts(header.slot)[1]
                if not self._may(header.writer, role, key) or header.size > rights.PRIVATE_BYTES_MAX:
                    self.cluster.fail("rights", f"node {node.number} holds a forbidden entry of {key!r}")
