"""Merges a SET with the EXPIRE that follows it into one write that expires.

An EXPIRE alone needs compare-and-set, because it keeps a value that may change meanwhile. If the same connection wrote
the key just before, in the same batch of commands, the value is known. Both commands then take effect at one moment.
"""

from typing import Final

from quorumcache.gateway.redis.execution.table import CommandCall
from quorumcache.gateway.redis.protocol.numbers import DEADLINES, deadline_ms, expiry_of
from quorumcache.redis_store.errors import ErrorReply

#: With one of these options, SET depends on the present value.
_CONDITIONS: Final = frozenset((b"NX", b"XX", b"GET", b"KEEPTTL"))


def fold(calls: list[tuple[int, CommandCall]]) -> tuple[list[tuple[int, CommandCall]], list[tuple[int, int]]]:
    """Merge each EXPIRE into the write before it, if possible.

    Return the remaining calls, and a pair for each merge: the number of the EXPIRE and the number of the write.
    """
    if not any(call.command.name in DEADLINES for _, call in calls):
        return calls, []
    kept: list[tuple[int, CommandCall]] = []
    followers: list[tuple[int, int]] = []
    #: Key -> index in `kept` of the last command that uses the key.
    last: dict[tuple[int, bytes], int] = {}
    for number, call in calls:
        command = call.command
        database = call.database
        if command.name in DEADLINES and len(call.arguments) == 3:
            key = call.arguments[1]
            place = last.get((database.number, key))
            if place is not None and _is_plain(kept[place][1]):
                leader, write = kept[place]
                now_ms = database.now_ms
                try:
                    at_ms = deadline_ms(command.name, call.arguments[2], now_ms)
                except ErrorReply:
                    at_ms = 0
                if at_ms > now_ms:
                    expiry = expiry_of(at_ms, now_ms, since_epoch=DEADLINES[command.name][1])
                    kept[place] = (leader, write._replace(deadlines={**(write.deadlines or {}), key: expiry}))
                    followers.append((number, leader))
                    continue
        for key in command.keys_of(call.arguments):
            last[database.number, key] = len(kept)
        kept.append((number, call))
    return kept, followers


def _is_plain(call: CommandCall) -> bool:
    return "overwrites" in call.command.flags and not (
        call.command.name == "set" and any(word.upper() in _CONDITIONS for word in call.arguments[3:])
    )
