"""Decides which commands of a connection may run at the same time, because their order cannot change any result.

Such commands use different keys, or only read. Commands on different fields of one hash, or members of one set, may
also run together, if fields are written one by one. A *group* is a list of commands that run together. Groups run one
after the other.
"""

from __future__ import annotations

from quorumcache.gateway.redis.execution.table import CommandCall

Numbered = tuple[int, CommandCall]


class _Key:
    """The last groups in which a key was used, -1 for never. `kind` says if its fields were last a hash or a set."""

    __slots__ = ("field_read", "field_written", "fields_read", "fields_written", "kind", "read", "written")

    def __init__(self) -> None:
        self.read = self.written = self.fields_read = self.fields_written = -1
        self.field_read: dict[bytes, int] = {}
        self.field_written: dict[bytes, int] = {}
        self.kind = ""

    def first_group(self, is_write: bool, fields: list[bytes]) -> int:
        """Return the first group in which a command may use the key.

        `fields` has all fields that the command names, and is empty if it uses the whole key.
        """
        last = max(self.written, self.fields_written)
        if not fields:
            return 1 + (max(last, self.read, self.fields_read) if is_write else last)
        last = self.written
        for name in fields:
            last = max(last, self.field_written.get(name, -1))
            if is_write:
                last = max(last, self.field_read.get(name, -1))
        return 1 + (max(last, self.read) if is_write else last)

    def touched(self, group: int, is_write: bool, fields: list[bytes]) -> None:
        """Note that a command uses the key in this group."""
        if is_write:
            if fields:
                self.fields_written = max(self.fields_written, group)
                self.field_written.update(dict.fromkeys(fields, group))
            else:
                self.written = group
        elif fields:
            self.fields_read = max(self.fields_read, group)
            for name in fields:
                self.field_read[name] = max(group, self.field_read.get(name, -1))
        else:
            self.read = max(self.read, group)


def groups_of(calls: list[Numbered]) -> list[list[Numbered]]:
    """Return the commands in groups. Each is in the first group after all earlier commands that it has to follow."""
    groups: list[list[Numbered]] = []
    keys: dict[tuple[int, bytes], _Key] = {}
    for each in calls:
        call = each[1]
        command, database = call.command, call.database
        touched = []
        for name in command.keys_of(call.arguments):
            place = (database.number, name)
            key = keys.get(place)
            if key is None:
                key = keys[place] = _Key()
            touched.append(key)
        is_write, fields, group = command.is_write, command.fields_of(call.arguments), 0
        if fields and touched[0].kind not in ("", command.group):
            # The key is used as a hash and as a set, so the order of the commands decides its type.
            fields = []
        for key in touched:
            group = max(group, key.first_group(is_write, fields))
        for key in touched:
            key.touched(group, is_write, fields)
            if fields:
                key.kind = command.group
        if group == len(groups):
            groups.append([])
        groups[group].append(each)
    return groups
