"""No deletion leaves the result of a loader that began before it, whichever process runs that loader (§3c).

As in tags.py, each loader and each deletion draws a rising number at its start, and a loader returns its number. A
`FLUSHDB` empties a whole namespace, so these actions have namespaces of their own, outside the model.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.errors import OutcomeUnknown
from sim.machines.stops import log_uniform
from sim.product.whole import redis
from sim.product.whole.action_run import ActionRun, Actions
from sim.product.world.blocking import sleep
from sim.product.world.gateways import Words, words
from sim.product.world.stage import Died

ACTIONS: Final = Actions()
_SPACES: Final = ("default", "exact")


def _client(run: ActionRun) -> Client:
    return run.program.within(f"loaded-{run.family.space}")


def _deleted(run: ActionRun, name: str) -> int:
    """Return the number that the last finished deletion of a key drew at its start."""
    return run.family.invalidated[f"loaded {name}"]


def _judge(run: ActionRun, found: bytes | None, deleted: int) -> None:
    if found is not None:
        text = run.tell(f"{run.key.name} has the result of loader {int(found)}, after deletion {deleted}")
        run.records.expect(int(found) > deleted, text, "invalidation")


@ACTIONS.on(*_SPACES, weight=0.5)
async def load(run: ActionRun) -> None:
    """Get a result, and read it again. Often delete the key first, while other programs load it."""
    if run.flip():
        await _delete(run)
    name = run.key.name

    async def loader() -> bytes:
        number = next(run.records.numbers)
        run.tell(f"loader {number} of {name} begins")
        await run.work(log_uniform(run.draw, 0.0001, 0.5))
        return b"%d" % number

    deleted = _deleted(run, name)
    options: dict[str, Any] = {"eagerness": run.draw.choice((0, 1e6)), "on_unavailable": "raise"}
    _judge(run, await _client(run).get_or_set(name, loader, run.draw.choice((0.2, 600)), **options), deleted)
    deleted = _deleted(run, name)
    _judge(run, await _client(run).get(name), deleted)


async def _in_gateway(run: ActionRun, *commands: Words) -> None:
    """Send commands from outside all programs, and wait for them in this one."""
    sending = run.records.stage.director.create_task(redis.send_to_loaded(run, *commands))
    sending.add_done_callback(lambda task: task.cancelled() or task.exception())  # This caller may leave.
    while not sending.done():
        await sleep(0.0005)
    try:
        sending.result()
    except Died:
        raise OutcomeUnknown("the gateway has died") from None


async def _delete(run: ActionRun) -> None:
    """Delete a key in one of the ways that do not write each key that they name."""
    client = _client(run)
    prefix = run.family.prefix
    name = run.key.name

    async def in_transaction() -> None:
        async with client.transaction() as transaction:
            transaction.delete(name)

    ways: dict[str, Callable[[], Awaitable[object]]] = {
        "clear": client.clear,
        "delete_prefix": lambda: client.delete_prefix(prefix),
        "delete_pattern": lambda: client.delete_pattern(f"*{name[1:]}"),
        "the clear of a function": client.cached(lambda rest: b"", key=prefix + "{rest}").clear,
        "DEL": lambda: _in_gateway(run, words("DEL", name)),
        "FLUSHDB": lambda: _in_gateway(run, words("FLUSHDB")),
    }
    if run.family.space == "exact":
        ways["a transaction"] = in_transaction
        ways["MULTI"] = lambda: _in_gateway(run, words("MULTI"), words("FLUSHDB"), words("EXEC"))
    way, delete = run.draw.choice(list(ways.items()))
    number = next(run.records.numbers)
    run.tell(f"deletion {number} of {name} by {way} begins")
    await delete()
    run.tell(f"deletion {number} has ended")
    run.family.invalidated[f"loaded {name}"] = max(_deleted(run, name), number)
