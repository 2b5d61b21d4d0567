"""The feature "audit": clients test single nodes, collect proofs, and testify (§16).

No proof, test or testimony may convict a correct node or writer, whatever the adversary makes of their statements.
"""

from functools import partial
from typing import Final

from msgspec.structs import replace

from quorumcache.core import cross_check
from quorumcache.core import messages as m
from quorumcache.core.client.inquiry import Inquiry
from quorumcache.core.config import Configuration
from quorumcache.core.model import Malformed
from quorumcache.core.proofs import evidence
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.evidence import Proof, Retraction, Witnessed, challenge_after, check_witnessed
from quorumcache.core.testimony import (
    FORGED_ENTRY,
    OFFENCES,
    Board,
    LieLog,
    Testimony,
    cases_in,
    open_testimony,
    sign_testimony,
)
from sim.base.crypto import Key
from sim.protocol.adversary.accusations import false_proof, true_proofs
from sim.protocol.adversary.garbling import damaged_bytes
from sim.protocol.engine.loads.base import Load, Program, ask
from sim.protocol.world.clients import ClientProcess

_AUDITS: Final = 30
_FALSE_PROOFS: Final = 300
_WITNESSED_MAX: Final = 16
_BOARD_MAX: Final = 8


class AuditLoad(Load):
    """Each audit is about one node and one slot."""

    def begin(self) -> None:
        """See `Load.begin`."""
        self._logs = [LieLog() for _ in self.cluster.clients]
        self.repeat(_AUDITS, self._audit)

    def _audit(self) -> Program[None]:
        cluster = self.cluster
        draw = self.draw
        client = draw.choice(cluster.clients)
        slot = draw.choice(
            (*cluster.slots, *cluster.slots, *cluster.exact_slots[:1], *(base for _, base in cluster.keys))
        )
        members = client.configuration.group_of(slot).members
        node = members[0] if draw.random() < 0.4 else draw.choice(members)
        self._note_lies(client)
        yield from draw.choice((self._witness, self._witness, self._cross_check, self._cross_check, self._evidence))(
            client, node, slot
        )

    def _witness(self, client: ClientProcess, node: int, slot: bytes) -> Program[None]:
        """Ask for signed answers whose challenges prove their order. The adversary learns them, as anybody could."""
        configuration = client.configuration
        verifier = client.core.verifier
        digest = configuration.digest
        key = configuration.nodes[node].key
        if configuration.is_exact(slot):  # Nodes ask this too seldom for a forger to get its chance.
            yield ask(client, node, partial(m.AskLock, configuration=digest, slot=slot))
        for _ in range(3):
            known = self.cluster.conspiracy.witnessed.get((digest, key, slot), [])
            last = known[-1] if known else None
            challenge = challenge_after(digest, last) if last else self.draw.randbytes(32)
            reply = yield ask(client, node, partial(m.Witness, configuration=digest, slot=slot, challenge=challenge))
            # In another epoch, the index `node` may stand for another node.
            if not isinstance(reply, m.WitnessReply) or client.configuration.digest != digest:
                return
            said = Witnessed(
                reply.incarnation, challenge, reply.clock_us, reply.floor_us, slot, reply.header, reply.signature
            )
            try:
                check_witnessed(digest, key, said, verifier)
            except Malformed as error:
                self._convict(key, f"its signed answer is invalid: {error}")
                return
            self.cluster.conspiracy.witnessed[digest, key, slot] = [*known, said][-_WITNESSED_MAX:]
            if last:
                self._judge(client.core.verifier, Retraction(digest, key, last, said))
            yield self.sleep(self.draw.randrange(self.cluster.op_time_us))

    def _evidence(self, client: ClientProcess, node: int, _slot: bytes) -> Program[None]:
        reply = yield ask(client, node, partial(m.Evidence, configuration=client.configuration.digest))
        for proof in reply.proofs if isinstance(reply, m.EvidenceReply) else ():
            self._judge(client.core.verifier, proof)

    def _cross_check(self, client: ClientProcess, node: int, slot: bytes) -> Program[None]:
        if client.core.verifies:  # Only an `Inquiry` gets a node's own words from such a client.
            client = self.cluster.clients[0]
        if node >= len(client.configuration.nodes):  # That client is in another epoch, which has fewer nodes.
            return
        core = client.core
        configuration = client.configuration
        began_us = self.cluster.now_us
        arguments = configuration, core.verifier, core.unrouted_id
        known = self.draw.choice((None, *self.cluster.conspiracy.entries.get(slot, [])[-2:]))
        steps = self.draw.choice(
            (
                cross_check.cross_check(*arguments, slot, known),
                cross_check.cross_check(*arguments, slot, known),
                cross_check.check_grants(configuration, core.unrouted_id, node),
                cross_check.check_signature(*arguments, node, slot),
                cross_check.check_listing(*arguments, slot),
            )
        )
        try:
            request = next(steps)
            while True:
                reply = yield ask(client, node, partial(_with_id, request))
                is_late = self.cluster.now_us - began_us > self.cluster.op_time_us
                if is_late or client.core is not core or not isinstance(reply, m.Reply):
                    return
                request = steps.send(reply)
        except StopIteration as end:
            if end.value in OFFENCES:
                self._accuse(client, configuration.nodes[node].key, end.value)

    def _note_lies(self, client: ClientProcess) -> None:
        """Take the lies that the client's core has noticed, and let it examine the nodes that were outvoted."""
        core = client.core
        for (node, offence), _ in core.lies.items():
            self._accuse(client, core.configuration.nodes[node].key, offence)
        for node, slot in core.outvoted.items():
            client.token(lambda _: None)
            core.schedule(Inquiry(core, node, slot, client.stopwatch.read_us()))
        core.lies.clear()
        core.outvoted.clear()

    def _accuse(self, client: ClientProcess, key: bytes, offence: str) -> None:
        self._logs[client.number].note(key, offence, self.cluster.now_us)
        self._convict(key, f"client {client.number} says that it {OFFENCES[offence]}")

    def _judge(self, verifier: Verifier, proof: Proof) -> bool:
        """Return whether `proof` convicts anybody."""
        try:
            verdict = evidence.proves(proof, verifier)
        except Malformed:
            return False
        self._convict(verdict.key, f"a proof shows that it {verdict.offence}")
        return True

    def _convict(self, key: bytes, why: str) -> None:
        cluster = self.cluster
        if key not in cluster.evil_writers and key not in cluster.conspiracy.node_keys:
            who = f"node {cluster.directory.addresses[key]}" if key in cluster.directory.addresses else "writer"
            cluster.fail("audit", f"the correct {who} ({key.hex()[:16]}) is convicted: {why}")

    def finish(self) -> None:
        """Judge false proofs, and the testimonies of all clients and of the adversary."""
        cluster = self.cluster
        draw = self.draw
        for _ in range(_FALSE_PROOFS):
            if (proof := false_proof(draw, cluster.conspiracy)) is not None:
                self._judge(cluster.conspiracy.verifier, proof)
        for proof in true_proofs(draw, cluster.writers[0]) if cluster.writers else ():
            if not self._judge(cluster.conspiracy.verifier, proof):
                cluster.fail("audit", f"a true {type(proof).__name__} convicts nobody")
        configuration = cluster.configuration
        slander = LieLog()
        for info in configuration.nodes:
            slander.note(info.key, FORGED_ENTRY, cluster.now_us)
        evil = [*cluster.conspiracy.node_keys.values(), *(writer.key for writer in cluster.writers)]
        signed = [self._testimony(configuration, key, slander) for key in evil for _ in range(3)]
        for client in cluster.clients:
            self._note_lies(client)
            signed.append(self._testimony(configuration, client.key, self._logs[client.number]))
        board = Board(_BOARD_MAX)
        for each in [*signed, *(damaged_bytes(draw, each) for each in signed), *signed[-1:]]:
            try:
                board.add(open_testimony(configuration, each, cluster.suite.verify), each)
            except Malformed:
                continue
        trusted = [info.name for info in configuration.writers if info.key not in cluster.evil_writers]
        for case in cases_in(configuration, board.current(cluster.now_us).values(), cluster.now_us, trusted):
            if case.is_accused:
                self._convict(next(info.key for info in configuration.nodes if info.name == case.node), case.summary)

    def _testimony(self, configuration: Configuration, key: Key, log: LieLog) -> bytes:
        now_us = self.cluster.now_us
        return sign_testimony(
            configuration, Testimony(key.public, self.draw.randrange(2), now_us, log.accusations(now_us)), key.sign
        )


def _with_id(request: m.Request, request_id: int) -> m.Request:
    return replace(request, id=request_id)
