"""Lets a new node wait until the administrators have added it to the cluster.

A node may start before any configuration lists its public key, and cannot serve yet. So it asks the present members for
later configurations (*epochs*), and records each verified change. Once a configuration lists the key, lifecycle.py
takes over (§9).
"""

import itertools

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.epoch_search import EpochSearch
from quorumcache.core.model import Verify
from quorumcache.core.node.lifecycle.jobs import Outbox
from quorumcache.core.node.lifecycle.key_record import KeyRecord, chain_from, note_missed_step
from quorumcache.errors import ConfigurationError


class Applicant:
    """Follows a cluster from `trusted` to the first epoch that names `key`, and writes the steps to `record`.

    The driver calls `wake` after each reply and at regular times, until `is_member` is True. Nodes are named by their
    indices in `configuration`, which `wake` may change.
    """

    def __init__(self, trusted: Configuration, key: bytes, record: KeyRecord, verify: Verify, *, first_id: int) -> None:
        self.configuration = chain_from(trusted, record)[-1]
        self._key = key
        self._record = record
        self._verify = verify
        self._ids = itertools.count(first_id)
        self._search: EpochSearch | None = None

    @property
    def is_member(self) -> bool:
        """True if `configuration` names the key."""
        return self.configuration.node_by_key(self._key) is not None

    def receive(self, peer: int, reply: m.Reply) -> None:
        """Take a node's reply."""
        if self._search is not None:
            self._search.receive(peer, reply)

    def wake(self, now_us: int) -> Outbox:
        """Return the requests that are due. Raises ConfigurationError if the record cannot be written."""
        if self._search is None:
            self._record.know(self.configuration)
            self._search = EpochSearch(self.configuration, self._verify, self._ids.__next__, now_us, history=True)
        search = self._search
        if search.steps:
            self._take_steps(search)
            return []
        search.sealed.clear()
        search.wake(now_us)
        outbox = search.outbox
        search.outbox = []
        return outbox

    def _take_steps(self, search: EpochSearch) -> None:
        self._search = None
        for earlier in search.before:
            self._record.know(earlier)
        for step in search.steps:
            self.configuration = note_missed_step(self._record, self.configuration, step)
            if self.is_member:
                return


def is_member(trusted: Configuration, key: bytes, record: KeyRecord, *, keeps: bool = False) -> bool:
    """Return whether `trusted`, or a later configuration that `record` leads to, names `key`.

    Raises ConfigurationError if the node has left the cluster since, unless its storage `keeps` data. With data, such a
    node may still start, so that it can report to the nodes that took its place.
    """
    chain = chain_from(trusted, record)
    named = [each for each in chain if each.node_by_key(key) is not None]
    was_removed = named and named[-1] is not chain[-1]
    if was_removed and not keeps:
        raise left_cluster_error(named[-1], key)
    return bool(named)


def left_cluster_error(last: Configuration, key: bytes) -> ConfigurationError:
    """Return the error for a node that is started after it left the cluster. `last` was its last epoch."""
    return ConfigurationError(
        f"this node left cluster {last.cluster_id} after epoch {last.epoch}: no later epoch names the key "
        f"{key.hex()[:16]}, and the node has no data that others need. To come back, it needs a new key, and "
        "administrators who add it"
    )
