"""Actions of `trust`. A call gets only a result that its own program or a trusted writer has computed for its key.

Each loader returns its writer, its program and its key. `get` hides these results, so the model lacks them.
"""

from typing import Any, Final

from quorumcache.client import Client
from quorumcache.errors import Unavailable
from sim.machines.stops import log_uniform
from sim.product.whole.action_run import SMALL_BYTES_MAX, ActionRun, Actions

ACTIONS: Final = Actions()
_SPACES: Final = ("default", "secret")
_TRUSTS: Final = (["app"], ["leaked"], ["app", "leaked"], None)


def _client(run: ActionRun) -> Client:
    return run.program.within(f"tagged-{run.family.space}")


def _writer_of(run: ActionRun) -> str:
    """Return the name of the program's writer. A rotated key keeps the name."""
    return "leaked" if run.program.writer == "rotated" else str(run.program.writer)


def _content(run: ActionRun, writer: str, name: str) -> bytes:
    padding = " " * (SMALL_BYTES_MAX if run.flip(0.25) else 0)  # The value then has pages.
    return f"{writer} {run.program.process.name} {name} {next(run.records.numbers)}{padding}".encode()


async def _checked_result(run: ActionRun, name: str, trust: list[str] | None, work_s: float, **options: Any) -> bytes:
    """Return the result of one call, and give the verdict on it."""

    async def loader(name: str = name) -> bytes:
        await run.work(work_s)
        return _content(run, _writer_of(run), name)

    if run.flip():
        found = await _client(run).get_or_set(name, loader, trust=trust, **options)
    else:
        found = await _client(run).cached(loader, key="{name}", trust=trust, **options)(name)
    writer, program, key, _ = found.decode().split()
    is_own = (writer, program) == (_writer_of(run), run.program.process.name)
    run.tell(text := f"{name} gives {found.strip()!r} to a caller that trusts {trust}")
    run.expect(trust is None or ((is_own or writer in trust) and key == name), text)
    return bytes(found)


@ACTIONS.on(*_SPACES, weight=0.5)
async def load(run: ActionRun) -> None:
    """Get a result, perhaps after a plain write or a `touch` of its key."""
    choice = run.draw.choice
    name = f"trust:{run.key.name}"
    if run.flip(0.2):
        await _client(run).set(name, _content(run, "nobody", name))
    if run.flip(0.2):
        await _client(run).touch(name, 600)
    options = {"ttl": choice((0.2, 600, 600)), "stale": choice((0, 5)), "lock": choice((None, None, "locks"))}
    await _checked_result(run, name, choice(_TRUSTS), log_uniform(run.draw, 0.003, 0.3), lock_ttl=0.5, **options)


@ACTIONS.on(*_SPACES, weight=0, place="task")
async def _hit(run: ActionRun) -> None:
    """Demand a hit after the faults, as the actions of duties.py do."""
    name = f"trust:{run.key.name}"
    first, second = [await _checked_result(run, name, [_writer_of(run)], 0, ttl=600, eagerness=0) for _ in range(2)]
    if first != second:
        raise Unavailable("the trusted result is not kept")
    run.expect(not await _client(run).exists(name), f"exists sees the trusted result of {name}, of {len(first)} bytes")
