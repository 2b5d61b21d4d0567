"""The feature "drafts": administrators draft changes of every kind, and sign some that break the rules (§9).

The valid drafts are only checked. sim/protocol/engine/administrators.py orders the epochs that really begin.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.config import (
    Configuration,
    NamespaceInfo,
    RightInfo,
    SignedConfiguration,
    amend,
    parse_toml,
    succession,
    to_toml,
    warnings_of,
)
from quorumcache.core.config.rights import RIGHT_ROLES
from quorumcache.core.config.spares import Spare, SparePlan
from quorumcache.core.messages.epochs import signed_of
from quorumcache.core.proofs.withdrawals import Notes, Withdrawal, needed_to_withdraw, withdrawal_string, withdrawn_by
from quorumcache.errors import ConfigurationError
from sim.protocol.engine.layout import ADMIN
from sim.protocol.engine.loads.base import Load, Program, ask
from sim.protocol.engine.rights import some_limits

_DRAFTS: Final = 40
_MISTAKES: Final = 4
_RIVAL_STEPS: Final = 12
#: Each takes the place of one value in a cluster file.
_TYPOS: Final = ("", "-1", "9" * 30, "true", '"x y"', '"*"', "[1]", '["nobody"]', "[]", '"""', "1\nunknown = 1")


class DraftLoad(Load):
    """A draft is refused, or else is a valid successor whose change is described. Nodes refuse invalid successors."""

    def begin(self) -> None:
        """See `Load.begin`."""
        if self.cluster.epochs is not None:
            self.repeat(_MISTAKES, self._order_invalid)

    def _signed(self, configuration: Configuration) -> SignedConfiguration:
        admin = self.cluster.suite.key(ADMIN)
        signature = admin.sign(SignedConfiguration(configuration).signed_message)
        return SignedConfiguration(configuration, ((admin.public, signature),))

    def _order_invalid(self) -> Program[None]:
        draw = self.draw
        client = self.draw.choice(self.cluster.clients)
        now = client.configuration
        others = now.namespaces[1:]
        faults: list[dict[str, Any]] = [
            {"epoch": now.epoch + 2},
            {"previous": draw.randbytes(32)},
            {"op_time_us": now.op_time_us + 1},
            {"loss_accepted_epoch": now.epoch if now.loss_accepted_epoch != now.epoch else 0},
            {"namespaces": (*others, NamespaceInfo("other")), "rights": ()},
            {"namespaces": (replace(now.namespaces[0], type="set"), *others)},
            {"admins": (draw.randbytes(32),)},
        ]
        if any(info.status == "revoked" for info in now.writers):
            faults.append({"writers": tuple(replace(info, status="active") for info in now.writers)})
        fault = draw.choice(faults)
        node = draw.choice(now.nodes)
        try:
            successor = signed_of(self._signed(replace(amend.successor_of(now), **fault)))
        except ConfigurationError:
            return  # No such configuration can even be made.
        reply = yield ask(
            client, node.index, partial(m.SealEpoch, configuration=now.digest, successor=successor, seals=[])
        )
        if isinstance(reply, m.SealReply) and node.key not in self.cluster.conspiracy.node_keys:
            self.cluster.fail("drafts", f"node {node.name} sealed for a successor with a wrong {', '.join(fault)}")

    def finish(self) -> None:
        """Draft one change after another, beginning with the last configuration."""
        last = self.cluster.configuration
        for _ in range(_DRAFTS):
            try:
                draft = self._change(last)()
                succession.check_distinct(draft, last)
            except ConfigurationError:
                continue
            if problem := self._fault(draft, last):
                self.cluster.fail("drafts", f"{problem}: {succession.changes(draft, last)}")
            last = draft
        self._mistype(last)
        self._mistype(self.cluster.configuration)
        self._sign_rivals(last)

    def _fault(self, draft: Configuration, last: Configuration) -> str:
        try:
            succession.check_successor(draft, last)
        except ConfigurationError as problem:
            return f"a draft may not follow its predecessor ({problem})"
        if not succession.changes(draft, last) and replace(draft, epoch=last.epoch, previous=last.previous) != last:
            return "a change has no description"
        if any(len(set(group.members)) != draft.n for group in draft.shard_groups):
            return "a group does not have 3f+1 members"
        read = parse_toml(to_toml(self._signed(draft))).configuration
        return "" if (read.digest, warnings_of(read)) == (draft.digest, warnings_of(draft)) else "its file differs"

    def _change(self, last: Configuration) -> Callable[[], Configuration]:
        """Return a function that drafts a random change. Names and values may be wrong."""
        draw = self.draw
        writer, space, node = (
            draw.choice([*(each.name for each in infos)] * 4 + ["unknown"])
            for infos in (last.writers[-4:], last.namespaces, last.nodes)
        )
        new = f"new{draw.randrange(6)}"
        key = draw.choice((*[draw.randbytes(32)] * 9, last.nodes[0].key))
        address = draw.choice(("", "no port", f"localhost:{draw.randint(1, 9)}", f"host.invalid:{draw.randint(1, 9)}"))
        names = draw.choice(((writer,), (writer,), ("*",), tuple(info.name for info in last.writers[-2:])))
        right = RightInfo(
            names, space, tuple(draw.sample(RIGHT_ROLES, draw.randint(1, 2))), draw.choice(("", "a", "ab"))
        )
        held = draw.choice((right, *last.rights[-3:]))
        admin = draw.choice((*last.admins, key))
        zone = draw.choice(("", "a", "b", "c"))
        kind = draw.choice(("register", "exact", "map"))
        mode = draw.choice(("quorum", "quorum", "primary"))
        changes: list[Callable[[], Configuration]] = [
            partial(amend.set_cluster, last, **draw.choice(({"f": draw.randrange(3)}, {"shards": draw.randint(1, 8)}))),
            partial(amend.set_cluster, last, grace_us=last.grace_us // 2),
            partial(amend.accept_loss, last),
            partial(amend.add_writer, last, new, key, namespaces=[space], limits=some_limits(draw)),
            partial(draw.choice((amend.retire_writer, amend.revoke_writer)), last, writer),
            partial(amend.rotate_key, last, writer, key),
            partial(
                amend.add_namespace, last, NamespaceInfo(new, kind, mode, encryption=draw.choice(("none", "client")))
            ),
            partial(amend.remove_namespace, last, space),
            partial(amend.set_namespace, last, space, ttl_s_max=draw.randrange(2)),
            partial(amend.set_quota, last, space, draw.choice((0, 1 << 24))),
            partial(amend.set_limits, last, writer, {"keys_max": draw.randrange(-1, 3)}),
            *[partial(draw.choice((amend.set_writers, amend.set_readers)), last, space, names)] * 3,
            *[partial(amend.add_right, last, right)] * 3,
            *[partial(amend.remove_right, last, replace(held, may=held.may[:1]))] * 2,
            partial(amend.add_admin, last, key),
            partial(amend.remove_admin, last, admin),
            partial(amend.replace_admin, last, admin, key),
            *[partial(amend.add_node, last, new, key, address=address, zone=zone, weight=draw.randint(1, 3))] * 3,
            partial(amend.form_teams, last),
            partial(amend.set_node, last, node, zone=zone, address=address),
            partial(amend.remove_node, last, node),
            partial(amend.replace_node, last, node, key),
            partial(self._with_spare, last, Spare(key, address), node),
        ]
        return draw.choice(changes)

    def _with_spare(self, last: Configuration, spare: Spare, node: str) -> Configuration:
        plan = SparePlan(last, (spare,) * self.draw.choice((0, 1, 1, 1)), (node,), 60, self.draw.randbytes(16))
        if not any(node in line for line in plan.describe()):
            self.cluster.fail("drafts", "a plan of spares does not name the node that it may replace")
        return plan.successors[last][node]

    def _mistype(self, configuration: Configuration) -> None:
        """Change one line of the cluster file. The file has to be refused, unless it still says the same."""
        lines = to_toml(self._signed(configuration)).splitlines()
        for _ in range(_MISTAKES):
            at = self.draw.choice([number for number, line in enumerate(lines) if " = " in line])
            line = self.draw.choice(("", *(f"{lines[at].partition(' = ')[0]} = {typo}" for typo in _TYPOS)))
            try:
                read = parse_toml("\n".join([*lines[:at], line, *lines[at + 1 :]]))
                read.verify(self.cluster.suite.verify)
            except ConfigurationError:
                continue
            if read.configuration.digest != configuration.digest:
                self.cluster.fail("drafts", f"a cluster file is still validly signed with the line {line!r}")

    def _sign_rivals(self, last: Configuration) -> None:
        """Let three administrators sign and withdraw rival drafts in any order. At most one may be complete."""
        suite = self.cluster.suite
        draw = self.draw
        keys = [suite.key(f"{ADMIN} {number}") for number in range(3)]
        after = replace(last, admins=tuple(key.public for key in keys), admins_needed=2)
        notes = [Notes() for _ in keys]
        withdrawals = list[Withdrawal]()
        signers: dict[bytes, set[int]] = {draw.randbytes(32): set() for _ in range(3)}

        def is_withdrawn(draft: bytes) -> bool:
            return len(withdrawn_by(draft, after, withdrawals, suite.verify)) >= needed_to_withdraw(after)

        for _ in range(_RIVAL_STEPS):
            who, draft = draw.randrange(len(keys)), draw.choice(list(signers))
            try:
                if draw.random() < 0.5:
                    notes[who] = notes[who].sign(draft, is_withdrawn)
                    signers[draft].add(who)
                    continue
                # Nobody can delete the copies of a complete draft, because nodes may have it.
                notes[who] = notes[who].withdraw(draft, is_deleted=len(signers[draft]) < after.admins_needed)
            except ConfigurationError:
                continue
            signers[draft].discard(who)
            signature = keys[who].sign(withdrawal_string(after.digest, draft))
            withdrawals.append(Withdrawal(after.digest, draft, keys[who].public, signature))
        if sum(len(each) >= after.admins_needed for each in signers.values()) > 1:
            self.cluster.fail("drafts", "administrators have completed two successors of one configuration")
