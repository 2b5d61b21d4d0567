"""Actions of labels. Two spellings of a call share a key. Each gets its own result, and an invalidation ends both.

Each loader and each invalidation draws a rising number at its start. A loader returns its number and its spelling.
`get` does not see these results, so they are in the namespaces of tags.py, outside the model.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final

from quorumcache.errors import Unavailable
from sim.machines.stops import log_uniform
from sim.product.whole.action_run import SMALL_BYTES_MAX, ActionRun, Actions

ACTIONS: Final = Actions()
_SPACES: Final = ("default", "secret")


@dataclass(frozen=True)
class _Item:
    """Its text makes the key. That text lacks the spelling, which therefore goes into the label."""

    name: str
    spelling: int = field(repr=False)


class _Function:
    """A cached function, and the verdicts on its results."""

    def __init__(self, run: ActionRun, work_s: float, **options: Any) -> None:
        self._run = run
        self._name = f"label:{run.key.name}"
        padding = b" " * (SMALL_BYTES_MAX if run.flip(0.25) else 0)  # The results then have pages.

        async def loader(item: _Item) -> bytes:
            number = next(run.records.numbers)
            run.tell(f"loader {number} of {item.name} begins, with the spelling {item.spelling}")
            await run.work(work_s)
            return b"%d %d" % (number, item.spelling) + padding

        self._client = run.program.within(f"tagged-{run.family.space}")
        self._cached: Callable[[_Item], Awaitable[bytes]] = self._client.cached(
            loader, key="label:{item}", on_unavailable="raise", **options
        )

    async def result(self, spelling: int) -> int:
        """Return the number of the loader whose result a call gets."""
        run = self._run
        invalidated = run.family.invalidated[self._name]
        number, found_spelling = map(int, (await self._cached(_Item(run.key.name, spelling))).split())
        text = run.tell(f"{self._name} gives the spelling {spelling} the result of loader {number}")
        run.expect(found_spelling == spelling, f"{text}, which had the spelling {found_spelling}")
        run.records.expect(number > invalidated, f"{text}, after invalidation {invalidated}", "invalidation")
        return number

    async def invalidate(self) -> None:
        """Delete the key, and not the results beside it."""
        run = self._run
        number = next(run.records.numbers)
        run.tell(f"invalidation {number} of {self._name} begins")
        await self._client.delete(f"label:{_Item(run.key.name, 0)}")
        run.family.invalidated[self._name] = max(run.family.invalidated[self._name], number)


@ACTIONS.on(*_SPACES, weight=0.5)
async def load(run: ActionRun) -> None:
    """Get the results of both spellings, perhaps invalidate them, and get them again."""
    choice = run.draw.choice
    options = {"ttl": choice((0.2, 600, 600)), "stale": choice((0, 5)), "lock": choice((None, None, "locks"))}
    function = _Function(run, log_uniform(run.draw, 0.003, 0.1), lock_ttl=0.5, **options)
    spellings = run.draw.sample((0, 1), 2)
    for spelling in spellings:
        await function.result(spelling)
    if run.flip():
        await function.invalidate()
    for spelling in spellings:
        await function.result(spelling)


@ACTIONS.on(*_SPACES, weight=0, place="task")
async def _hit(run: ActionRun) -> None:
    """Demand hits for both spellings after the faults, as the actions of duties.py do."""
    function = _Function(run, 0, ttl=600, eagerness=0)
    _, second, third = [[await function.result(spelling) for spelling in (0, 1)] for _ in range(3)]
    if second != third:
        raise Unavailable("two spellings replace each other's results")
