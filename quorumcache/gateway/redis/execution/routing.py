"""Sends commands to the parts of a database, if key prefixes have their own namespaces.

A command whose keys are in several parts runs in each part, if its replies can be combined.
"""

from dataclasses import replace
from typing import Any

from quorumcache.gateway.redis.execution.table import Command, CommandCall
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.redis_store.database import Database, Steps
from quorumcache.redis_store.errors import ErrorReply


def routed(call: CommandCall) -> CommandCall:
    """Return the call for the parts that store its keys. Raises ErrorReply if its replies could not be combined."""
    database = call.database
    command = call.command
    keys = command.keys_of(call.arguments)
    if not keys:
        return call
    parts = [database.part_of(key) for key in keys]
    if all(part is parts[0] for part in parts):
        return call if parts[0] is database else call._replace(database=parts[0])
    if "divisible" not in command.flags:
        raise ErrorReply(
            f"ERR all keys of {command.name.upper()} have to be in one namespace, but the prefixes of these keys have "
            "different ones"
        )
    return call._replace(command=replace(command, atomic=None, run=lambda whole: _in_parts(whole, command, parts)))


def _in_parts(call: CommandCall, own: Command, parts: list[Database]) -> Steps:
    """Run the command in each part, one after the other, and combine the replies."""
    name, *words = call.arguments
    step = call.command.keys[2]
    places: dict[int, list[int]] = {}
    for place, part in enumerate(parts):
        places.setdefault(id(part), []).append(place)
    total = 0
    values = list[Any]([None] * len(parts))
    for some in places.values():
        arguments = [name]
        for place in some:
            arguments += words[step * place : step * place + step]
        reply = yield from own.run(call._replace(command=own, arguments=arguments, database=parts[some[0]]))
        if "counts_keys" in own.flags:
            total += reply
        elif call.command.name == "mget":
            for place, value in zip(some, reply, strict=True):
                values[place] = value
    if "counts_keys" in own.flags:
        return total
    return values if call.command.name == "mget" else OK
