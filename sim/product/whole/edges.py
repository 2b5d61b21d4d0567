"""Actions at the limits of arguments, which need no model."""

import math
from collections.abc import Callable
from typing import Any, Final

from quorumcache.errors import Misuse
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.records import VALUES

ACTIONS: Final = Actions()
_KEY_BYTES_MAX: Final = 1024
_SAMPLES: Final[dict[Any, tuple[Any, ...]]] = {
    "str": ("", "é\0"),
    "json": (None, False, 0, {"a": [1.5, "é"]}),
    "msgpack": (None, {7: b"\xc1"}, -(1 << 63)),
    "pickle": (None, (1, 2j)),
}


@ACTIONS.on(*VALUES, weight=0.2)
async def _check_arguments(run: ActionRun) -> None:
    client = run.client
    client.check("k" * _KEY_BYTES_MAX, b"", ttl=1e-6)
    wrong: dict[str, Callable[[], None]] = {
        "an empty key": lambda: client.check_key(""),
        "a long key": lambda: client.check_key("é" * (_KEY_BYTES_MAX // 2) + "k"),
        "text as bytes": lambda: client.check("k", "text"),
        "a wrong ttl": lambda: client.check_ttl(run.draw.choice((0, -1, math.nan, 1e30, "soon"))),
    }
    for text, call in wrong.items():
        try:
            call()
        except Misuse:
            continue
        run.expect(False, f"it accepts {text}")


@ACTIONS.on("default", weight=0.2, place="task")
async def _visit(run: ActionRun) -> None:
    """Connect, store an object under the longest key, and close."""
    serializer = run.draw.choice(list(_SAMPLES))
    key = str(next(run.records.numbers)).ljust(_KEY_BYTES_MAX)
    value = run.draw.choice(_SAMPLES[serializer])
    async with await run.program.connect() as connected:
        client = connected.within("locks").namespace(serializer=serializer)
        await client.set(key, value)
        found = await client.get(key, MISSING)
    run.expect(repr(found) == repr(value), f"{serializer} turns {value!r} into {found!r}")
