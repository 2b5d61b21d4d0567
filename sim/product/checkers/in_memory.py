"""Runs the gateway's real code for atomic Redis commands without a cluster: `InMemory().run("lpush", "k", 1)`.

The stored records are in a dict, and commands run one at a time. So a test can try a command quickly. A simulation can
also replay commands in order, and compare the replies with those that a cluster gave.
"""

from types import SimpleNamespace
from typing import Any, cast

from quorumcache.core.model import VALUE_BYTES_MAX, slot_of, slot_parts
from quorumcache.gateway.redis import commands
from quorumcache.gateway.redis.execution.table import CommandCall, find
from quorumcache.gateway.redis.state.cursors import Cursors
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.errors import DAMAGED, ErrorReply, unknown_command
from quorumcache.redis_store.globs import Glob
from quorumcache.redis_store.keyspace.keys import Blocked, Keys
from quorumcache.redis_store.keyspace.view import NotLoaded, RecordSnapshot, View
from quorumcache.redis_store.records import Record

assert commands.LOADED


class InMemory:
    """One database. Each command begins without loaded pages, and runs again until it has all that it needs."""

    def __init__(self, *, resp3: bool = False) -> None:
        operations = SimpleNamespace(
            slot=lambda key: slot_of(b"exact", key),
            type="exact",
            value_bytes_max=VALUE_BYTES_MAX,
            own_bytes_max=VALUE_BYTES_MAX,
            expires_at=lambda ttl: 0,
            namespace="exact",
            cluster_us=lambda: 0,
            lifetime_us=lambda ttl: 0,
            may_read=lambda slot: True,
            writer=None,  # `DEL` then asks no nodes for loaders.
        )
        self.database = Database(0, cast(Any, operations), None, None, shared=True)
        self.session: Any = SimpleNamespace(
            resp3=resp3, id=1, gateway=SimpleNamespace(databases={0: self.database}, cursors=Cursors())
        )
        self.now_ms = 1_800_000_000_000
        self.roots: dict[bytes, Record] = {}
        #: Pages of deleted keys stay here, because a gateway frees them in the background.
        self.pages: dict[bytes, bytes] = {}
        #: The last command's view, with its events and written pages, and how often that command ran.
        self.view: View
        self.runs = 0
        self._seed = 0

    def run(self, *words: object) -> Any:
        """Return the reply to a command. If the command raises ErrorReply or Blocked, return that exception."""
        arguments = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        command = find(arguments[0])
        if command is None or command.atomic is None:
            return unknown_command(arguments)
        if error_reply := command.check(arguments):
            return error_reply
        now_us = self.now_ms * 1000
        snapshot = RecordSnapshot(lambda slot: None)
        snapshot.roots = {slot: root for slot, root in self.roots.items() if not 0 < root.expires_at_us <= now_us}
        self._seed += 1
        self.runs = 0
        while True:
            self.runs += 1
            self.view = View(snapshot, now_us)
            call = CommandCall(command, arguments, self.session, self.database)
            try:
                reply = command.atomic(call, Keys(self.view, self.database, 1, self._seed))
            except (NotLoaded, ErrorReply, Blocked) as error:
                reply = error
            if not isinstance(reply, NotLoaded) and not self.view.missing_pages:
                self._commit(snapshot)
                return reply
            if not self.view.missing_pages.keys() <= self.pages.keys():
                return ErrorReply(DAMAGED)  # A gateway would delete the key.
            self._load(snapshot)

    def _load(self, snapshot: RecordSnapshot) -> None:
        snapshot.pages.update({slot: self.pages[slot] for slot in self.view.missing_pages})
        snapshot.loading.update({database.number: [] for database in self.view.missing_loading})
        for listing in self.view.missing_listings:
            stored = [slot_parts(slot)[1] for slot in snapshot.roots]
            snapshot.listings[listing] = [key for key in stored if Glob(listing.key).matches(key)]

    def _commit(self, snapshot: RecordSnapshot) -> None:
        self.roots = {slot: root for slot, root in (snapshot.roots | self.view.roots).items() if root.data is not None}
        for slot, page in self.view.pages.items():
            if page.content is None:
                self.pages.pop(slot, None)
            else:
                self.pages[slot] = page.content
