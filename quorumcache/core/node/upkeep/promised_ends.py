"""Fetches a key's deletion or expiring base that the node has granted, and whose commit has not come (§8, rule 15).

Its client may have died after one commit. Anti-entropy can take long in a busy shard. If the writer lost its right
meanwhile, that base might never spread, and its key would need all nodes.
"""

from quorumcache.core import messages as m
from quorumcache.core.node.handlers import commit
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.node.upkeep.received_entries import as_stored, check_entry


class PromisedEnds(Question):
    """Asks the group for the bases of keys, and takes the promised ones by the rules of commit."""

    topic = "end"
    open_max = 8

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        node = self.node
        for slot, answer in self.full_answers(reply).items():
            entry = answer.entry
            if entry is not None and any(each.header.raw == entry.header for each in node.slots.open.get(slot, ())):
                header = check_entry(node, entry)
                commit.offer(node, header, as_stored(node, header, entry), now_us)
