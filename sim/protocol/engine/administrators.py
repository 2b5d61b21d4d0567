"""The administrators of a run. They order new epochs, and nodes and clients move there by themselves."""

import random
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, SignedConfiguration, amend
from quorumcache.core.config.rules import QUOTA_BYTES_MIN
from quorumcache.core.messages.epochs import signed_of
from quorumcache.errors import ConfigurationError
from sim.protocol.engine.cluster import Cluster
from sim.protocol.engine.epochs import NOT_YET_US, Epochs
from sim.protocol.engine.layout import ADMIN, BALLAST
from sim.protocol.engine.rights import with_other_limits
from sim.protocol.world.nodes import NodeProcess

AGAIN_US: Final = 150_000
#: After the faults, all nodes have to reach the last epoch within this time. It is long, because a node that was
#: cut off asks for new epochs less and less often.
SETTLING_US: Final = 12_000_000
#: Changes that leave all groups as they are. In runs with compare-and-set, half of the epochs draw only from these.
#: That makes revocations more frequent, to test that nodes drop a revoked writer's locks. The other epochs can also
#: test nodes that join.
_WHERE_NODES_STAY: Final = ("revoke", "retire", "grace", "writer")
#: The share of revocations that are drafted for versions before protocol 7.
_FOR_OLD_VERSIONS: Final = 0.25


class Administrators:
    """The administrators of one run. They share the last address of the network."""

    def __init__(self, cluster: Cluster, epochs: Epochs) -> None:
        self._cluster = cluster
        self._epochs = epochs
        self._key = cluster.suite.key(ADMIN)
        address = self._address = len(cluster.graph) - 1
        nodes = len(cluster.nodes)
        self._keys = cluster.directory.keys
        self._unused = list(range(cluster.config.nodes, nodes))
        self._next_id = 1
        cluster.network.attach(address, lambda _source, _message: None)

    def order(self, choice: int, *, again: bool = False) -> str:
        """Ask some nodes to seal the epoch for its successor. If no successor is signed yet, draw and sign one.

        Returns what changes, in a few words.
        """
        cluster = self._cluster
        draw = random.Random(choice)
        last = self._epochs.chain[-1]
        what = "again"
        if self._epochs.ordered is None:
            # Administrators usually wait until an epoch has settled before they order the next.
            if not self._epochs.is_settled and draw.random() < 0.8:
                cluster.world.at(cluster.now_us + AGAIN_US, self._order_later, choice)
                return "" if again else "waits"
            successor, what = self._draft(draw, last)
            self.propose(successor, [])
        nodes = [cluster.directory.addresses[info.key] for info in last.nodes]
        targets = draw.sample(nodes, draw.choice((1, 1, 2, len(nodes))))
        self._send(targets)
        if draw.random() < 0.6:
            # The administrator checks whether the epoch has begun, and asks again if not.
            cluster.world.at(cluster.now_us + AGAIN_US, self._order_again, (choice, self._epochs.ordered))
        return what

    def revoke(self, choice: int) -> None:
        """Order an epoch that only revokes a writer, a Byzantine one if there is any."""
        cluster = self._cluster
        last = self._epochs.chain[-1]
        keys = [each.key.public for each in cluster.writers or cluster.clients]
        name = next(info.name for info in last.writers if info.key == keys[choice % len(keys)])
        self.propose(self._revocation(last, name), list(range(len(last.nodes))))

    def _revocation(self, last: Configuration, name: str) -> Configuration:
        """Revoke a writer. Some revocations are for old versions, so that nodes drop its exact entries."""
        draw = self._cluster.world.random(f"revocation {last.epoch}")
        return amend.revoke_writer(last, name, for_old_versions=draw.random() < _FOR_OLD_VERSIONS)

    def propose(self, successor: Configuration, targets: list[int]) -> None:
        """Sign `successor`, and ask the nodes at `targets` to seal for it."""
        message = SignedConfiguration(successor).signed_message
        self._epochs.ordered = SignedConfiguration(successor, ((self._key.public, self._key.sign(message)),))
        self._publish(self._epochs.ordered)
        self._send(targets)

    def _send(self, targets: list[int]) -> None:
        assert self._epochs.ordered is not None
        self._next_id += 1
        request = m.SealEpoch(self._next_id, self._epochs.chain[-1].digest, signed_of(self._epochs.ordered), [])
        for target in targets:
            self._cluster.network.send(self._address, target, request)

    def _order_later(self, choice: int, _second: object) -> None:
        if self._cluster.phase == "faults":
            what = self.order(choice, again=True)
            if what:
                self._cluster.record.faults.append((self._cluster.now_us, "epoch", 0, what))

    def _order_again(self, asked: tuple[int, SignedConfiguration], _second: object) -> None:
        choice, ordered = asked
        if self._cluster.phase == "faults" and self._epochs.ordered is ordered:
            self.order(choice + 1, again=True)

    def _draft(self, draw: random.Random, last: Configuration) -> tuple[Configuration, str]:
        """Return the next configuration, and what changes in a few words."""
        changes = draw.sample(("revoke", "retire", "grace", "replace", "replace", "add", "remove", "writer"), 8)
        if self._cluster.plan.exact and draw.random() < 0.5:
            changes = [change for change in changes if change in _WHERE_NODES_STAY]
        if "turnover" in self._cluster.features:
            changes.insert(0, "replace")
        elif draw.random() < 0.3:
            changes.insert(0, "add")  # Only then do nodes leave shards and stay in the cluster.
        wanted = draw.choice((1, 1, 2))
        successor = last
        words = []
        for change in changes:
            try:
                after = self._change(draw, change, successor)
            except ConfigurationError:
                after = None
            if after is not None:
                successor = after
                words.append(change)
                if len(words) == wanted:
                    break
        fields = {"nodes": successor.nodes, "writers": successor.writers, "grace_us": successor.grace_us}
        if "rights" in self._cluster.features and draw.random() < 0.7:
            fields |= with_other_limits(successor, draw)
        elif "ballast" in self._cluster.features and ("turnover" not in self._cluster.features or last.epoch > 2):
            fields |= self._with_less_ballast(draw, last)
        return amend.successor_of(last, **fields), ", ".join(words)

    def _with_less_ballast(self, draw: random.Random, last: Configuration) -> dict[str, Any]:
        """Return the fields of a successor with a quota for the ballast, or without its namespace."""
        if (ballast := last.namespace(BALLAST.encode())) is None:
            return {}
        can_limit = not ballast.quota_bytes and "evict" not in self._cluster.features  # No quota fits a small node.
        if not can_limit or draw.random() < 0.2:
            after = amend.remove_namespace(last, BALLAST)
        else:
            after = amend.set_namespace(last, BALLAST, quota_bytes=QUOTA_BYTES_MIN)
        return {"namespaces": after.namespaces, "rights": after.rights, "removal_epoch": after.removal_epoch}

    def _change(self, draw: random.Random, change: str, last: Configuration) -> Configuration | None:
        cluster = self._cluster
        names = [info.name for info in last.nodes]
        if change in ("revoke", "retire"):
            return self._against_writer(draw, change, last)
        if change == "grace":
            most = cluster.plan.grace_us
            return amend.successor_of(last, grace_us=draw.choice([x for x in (most // 2, most, most - 1) if x > 0]))
        if change == "writer":
            number = len(last.writers)
            return amend.add_writer(last, f"newcomer-{number}", draw.randbytes(32)) if number < 12 else None
        fresh = [number for number in self._unused if self._keys[number] not in {info.key for info in last.nodes}]
        if change == "remove":
            return amend.remove_node(last, draw.choice(names)) if len(names) > last.n else None
        if not fresh:
            return None
        number = draw.choice(fresh)
        name = f"n{number}"
        key = self._keys[number]
        if change == "add":
            after = amend.add_node(last, name, key) if len(names) < cluster.config.nodes + 2 else None
        else:
            after = amend.replace_node(last, draw.choice(names), key, new_name=name)
        if after is None:
            return None
        liars = sum(cluster.nodes[cluster.directory.addresses[info.key]].is_byzantine for info in after.nodes)
        if liars > cluster.config.f:
            return None
        self._unused.remove(number)
        return after

    def _against_writer(self, draw: random.Random, change: str, last: Configuration) -> Configuration | None:
        cluster = self._cluster
        evil = {writer.key.public for writer in cluster.writers}
        keys = {client.key.public for client in cluster.clients}
        active = [info for info in last.writers if info.status == "active"]
        bad = [info for info in active if info.key in evil]
        good = [info for info in active if info.key in keys]
        chosen = bad if bad and draw.random() < 0.7 else good
        if not chosen or (chosen is good and len(good) < 3):
            return None
        name = draw.choice(chosen).name
        return self._revocation(last, name) if change == "revoke" else amend.retire_writer(last, name)

    def _publish(self, signed: SignedConfiguration) -> None:
        """Tell the adversary about the signed configuration, and start the nodes that are to join."""
        cluster = self._cluster
        last = self._epochs.chain[-1]
        successor = signed.configuration
        for writer in successor.writers:
            if writer.status != "active":
                cluster.barred.add(writer.key)
                if writer.status == "revoked":
                    cluster.revoked.setdefault(writer.key, NOT_YET_US)
        cluster.conspiracy.hear_of(signed)
        draw = cluster.world.random(f"invitations {successor.epoch}")
        for info in successor.nodes:
            if last.node_by_key(info.key) is None:
                node = cluster.nodes[cluster.directory.addresses[info.key]]
                known = draw.choice(self._epochs.chain)
                cluster.world.at(
                    cluster.now_us + draw.choice((0, draw.randrange(400_000))), self._invite, (node, known)
                )

    def _invite(self, who: tuple[NodeProcess, Configuration], _second: object) -> None:
        node, known = who
        node.invite(known)

    def settle(self) -> None:
        """Let time pass after the faults until the last epoch has settled. Fail the run if a node stays behind."""
        cluster = self._cluster
        limit_us = cluster.now_us + SETTLING_US
        while not self._epochs.is_settled and cluster.now_us < limit_us and not cluster.world.stopped:
            cluster.world.run_until(cluster.now_us + 100_000)
        if cluster.world.stopped:
            return
        if self._epochs.is_coming:
            cluster.fail(
                "epochs", f"a correct node sealed epoch {self._epochs.chain[-1].epoch}, but the next one never began"
            )
        for node in cluster.nodes:
            if not node.is_byzantine and self._epochs.lags(node):
                where = "no epoch" if node.membership is None else f"epoch {node.configuration.epoch}"
                cluster.fail(
                    "epochs", f"node {node.number} is still in {where}, but the last is {self._epochs.chain[-1].epoch}"
                )
                return
