"""Lets programs import modules by the names that they had in released versions. Nothing in the package needs this."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Final

_OWN_PREFIX: Final = "quorumcache."
#: The earlier name of a module -> its present name. The modules of a package moved with it, unless they are listed.
MOVED: Final = {
    "cli.apply": "cli.admin.apply",
    "cli.connection_options": "cli.options",
    "cli.drafts": "cli.admin.drafts",
    "cli.fetch": "cli.admin.fetch",
    "cli.list_options": "cli.options",
    "cli.listen_options": "cli.options",
    "cli.namespaces": "cli.admin.namespaces",
    "cli.plan": "cli.admin.plan",
    "cli.rights": "cli.admin.rights",
    "cli.settings": "cli.admin.settings",
    "cli.spares": "cli.admin.spares",
    "cli.wait": "cli.admin.wait",
    "cli.withdraw": "cli.admin.withdraw",
    "client.backing.home": "client.home",
    "client.backing.sqlite_thread": "client.sqlite_thread",
    "client.cursor": "driver.cursor",
    "client.database": "client.backing",
    "client.database.home": "client.home",
    "client.database.sqlite_thread": "client.sqlite_thread",
    "client.exact": "driver.exact",
    "client.listing": "driver.listing",
    "client.namespace": "driver.namespace",
    "client.pipeline": "driver.pipeline",
    "client.redis_data": "redis_store",
    "client.redis_data.structures.section": "redis_store.structures.tree",
    "client.runtime": "driver.runtime",
    "client.sync.collections": "client.sync.handles",
    "client.sync.locks": "client.sync.handles",
    "client.sync.near_cache": "client.sync.handles",
    "client.sync.transaction": "client.sync.handles",
    "client.sync.watch": "client.sync.handles",
    "client.values": "driver.values",
    "client.values.durations": "driver.values.arguments",
    "client.values.integers": "driver.values.arguments",
    "client.values.keys": "driver.values.arguments",
    "core.client.field_comparison": "core.client.fields.comparison",
    "core.client.full_read_fields": "core.client.fields.full_read",
    "core.client.generations": "core.client.fields.generations",
    "core.client.range_read": "core.client.fields.range_read",
    "core.node.store.keys": "core.node.store.field_keys",
    "core.node.store.own_floors": "core.node.store.floors",
    "core.node.upkeep.missed_entries": "core.node.upkeep.disputes",
    "core.node.upkeep.overdue_promises": "core.node.upkeep.anti_entropy",
    "gateway.redis.commands.counters": "gateway.redis.commands.strings",
    "gateway.redis.commands.field_expiry": "gateway.redis.commands.hashes",
    "gateway.redis.commands.keys": "gateway.redis.commands.generic",
    "gateway.redis.commands.plain.keys": "gateway.redis.commands.plain.generic",
    "gateway.redis.commands.sorted_sets.algebra": "gateway.redis.commands.sorted_sets",
    "gateway.redis.commands.sorted_sets.members": "gateway.redis.commands.sorted_sets",
    "gateway.redis.commands.sorted_sets.ranges": "gateway.redis.commands.sorted_sets",
    "gateway.redis.commands.streams.entries": "gateway.redis.commands.streams",
    "gateway.redis.commands.streams.groups": "gateway.redis.commands.streams",
    "gateway.redis.commands.streams.ids": "gateway.redis.commands.streams",
    "gateway.redis.commands.streams.info": "gateway.redis.commands.streams",
    "gateway.redis.commands.streams.pending": "gateway.redis.commands.streams",
    "gateway.redis.commands.streams.read": "gateway.redis.commands.streams",
    "gateway.redis.commands.tracking": "gateway.redis.commands.clients",
    "gateway.redis.lua.bit": "gateway.lua_worker.bit",
    "gateway.redis.lua.cjson": "gateway.lua_worker.cjson",
    "gateway.redis.lua.cmsgpack": "gateway.lua_worker.cmsgpack",
    "gateway.redis.lua.interpreter": "gateway.lua_worker.interpreter",
    "gateway.redis.lua.sandbox": "gateway.lua_worker.sandbox",
    "gateway.redis.lua.structs": "gateway.lua_worker.structs",
    "gateway.redis.lua.values": "gateway.lua_worker.values",
    "gateway.redis.state.messaging.event_classes": "gateway.redis.state.messaging.notifications",
    "gateway.redis.state.messaging.expiries": "gateway.redis.state.messaging.follower",
    "storage.database": "storage.connection",
    "wire.disk": "files.disk",
    "wire.evidence": "files.evidence",
    "wire.founding": "files.founding",
    "wire.proof": "files.proof",
    "wire.sealing": "files.data_keys",
    "wire.sealrecord": "files.sealrecord",
    "wire.secret_file": "files.secret_file",
    "wire.signing": "files.signing",
    "wire.spares": "files.spares",
    "wire.text_file": "files.text_file",
    "wire.withdrawals": "files.withdrawals",
}


def present_name(name: str) -> str | None:
    """Return the present name of a module that has moved, or None."""
    head = short = name.removeprefix(_OWN_PREFIX)
    while head and head not in MOVED:
        head = head.rpartition(".")[0]
    return _OWN_PREFIX + MOVED[head] + short[len(head) :] if head and short != name else None


class _Aliases:
    """A finder and loader for `sys.meta_path`. Both names stand for the same module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        present = present_name(name)
        if present is None or find_spec(present) is None:
            return None
        return ModuleSpec(name, self, loader_state=present)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)


def install() -> None:
    """Make the earlier names importable."""
    # It comes first, because the usual finder would load a second copy of each module in a package that has moved.
    sys.meta_path.insert(0, _Aliases())
