"""The rule by which a full read stops counting views that show a revoked entry or an orphan (§6, read).

Otherwise a liar that kept such an entry would make every read of the key miss. Dropping views is safe, because any q
other views include a correct node that stored the latest complete write. That node shows the write, a newer entry, or a
floor at least as high.
"""

from quorumcache.core.client.fields.views import KeyView
from quorumcache.core.model import digest_of


class Bans:
    """The objections of a group of `count` nodes to entries, which it knows by their digests."""

    __slots__ = ("_banned", "_count", "_doubters", "_q", "_revokers")

    def __init__(self, count: int, q: int) -> None:
        self._count = count
        self._q = q
        self._banned: set[bytes] = set()
        self._revokers: dict[bytes, set[int]] = {}
        self._doubters: dict[bytes, set[int]] = {}

    def note_revoked(self, digest: bytes, node: int) -> bool:
        """Count that `node` calls the entry void or revoked. Return whether that bans it, which takes f+1 nodes."""
        revokers = self._revokers.setdefault(digest, set())
        revokers.add(node)
        return self._count - len(revokers) < self._q and self._ban(digest)

    def note_doubted(self, digest: bytes, node: int) -> bool:
        """Count that `node` lacks an orphan or late base. Return whether that bans it, which takes q nodes."""
        doubters = self._doubters.setdefault(digest, set())
        doubters.add(node)
        return len(doubters) >= self._q and self._ban(digest)

    def excludes(self, view: KeyView) -> bool:
        """Return whether `view` shows a banned entry."""
        return bool(self._banned) and any(digest_of(entry.header) in self._banned for entry in view.entries())

    def is_doubted(self, digest: bytes) -> bool:
        """Return whether any node has refused the entry as an orphan."""
        return digest in self._doubters

    def has_banned_orphan(self) -> bool:
        """Return whether a banned entry is also doubted."""
        return not self._banned.isdisjoint(self._doubters)

    def forget_doubts(self) -> None:
        """Admit all doubted entries again, because nodes may have adopted them."""
        self._banned -= self._doubters.keys()
        self._doubters.clear()

    def _ban(self, digest: bytes) -> bool:
        is_new = digest not in self._banned
        self._banned.add(digest)
        return is_new
