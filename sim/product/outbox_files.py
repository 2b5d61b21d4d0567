"""Lets outboxes use real files in a simulation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quorumcache.client.outbox import courier, file  # noqa: F401 - only loaded modules get simulated clocks
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.client.sqlite_thread import SqliteThread
from sim.mutants.base import Patches


def simulate_outboxes(patches: Patches, on_death: Callable[[], list[Callable[[], None]]]) -> None:
    """Run SQLite without its thread and without syncs. `on_death()` has the callbacks for the running process's end."""
    make, transact = OutboxFile.__init__, OutboxFile._transact

    def make_mortal(self: OutboxFile, directory: str) -> None:
        make(self, directory)
        on_death().append(self.release)

    def transact_quickly(self: OutboxFile, work: Any, progress: Any, syncs: bool) -> Any:
        return transact(self, work, progress, syncs=False)

    patches.set(SqliteThread, "_begin", lambda thread: False)
    patches.set(OutboxFile, "__init__", make_mortal)
    patches.set(OutboxFile, "_transact", transact_quickly)
    patches.set(file, "_host", lambda: "simulated")
    patches.set(file, "_release_copies", lambda: None)  # The other processes' files are no copies from a fork.
