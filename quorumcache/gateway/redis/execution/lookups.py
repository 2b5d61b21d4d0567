"""Decides which reads count as hits and misses: those of keys that a client's command asks for, and no others."""

from typing import Any

from quorumcache.core.client.outcome import Found
from quorumcache.gateway.redis.execution.table import Command, CommandCall
from quorumcache.redis_store.database import Steps


def counts_lookups(command: Command) -> bool:
    """Return whether the keys of a command count as hits and misses. A script's commands count, and not its KEYS."""
    return (command.group != "scripting" and "readonly" in command.flags) or "lookup" in command.flags


def steps_of(call: CommandCall) -> Steps:
    """Return the generator of a command without an atomic step. Those for strings count their lookups themselves."""
    steps: Steps = call.command.run(call)
    return _counted(call, steps) if call.command.group != "string" and counts_lookups(call.command) else steps


def _counted(call: CommandCall, steps: Steps) -> Steps:
    outcomes: Any = None
    is_found = False
    try:
        while True:
            outcomes = yield steps.send(outcomes)
            is_found = is_found or any(type(outcome) is Found for outcome in outcomes)
    except StopIteration as end:
        is_per_key = "counts_keys" in call.command.flags
        lookups = (len(call.arguments) - 1, end.value) if is_per_key else (1, is_found)
        call.session.gateway.counts.tally.note_lookups(*lookups)
        return end.value
    finally:
        steps.close()
