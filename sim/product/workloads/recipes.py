"""Servers run one recipe of the manual on an ordinary day, exactly as it is printed. Each is judged by its purpose."""

import asyncio
import math
import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final

from sim.product.day.actions import COMMIT, FIELD
from sim.product.day.promises import QUEUE_TRIPS, SKEW_S
from sim.product.day.site import Server, Site
from sim.product.world.stage import Stage

_SIMULATOR: Final = Path(__file__).resolve().parents[2]
#: A wheel has the manual inside sim/, and a checkout beside it.
PAGE: Final = (_SIMULATOR if (_SIMULATOR / "docs").is_dir() else _SIMULATOR.parent) / "docs/python/recipes.md"
_LIMIT: Final = 10
_FLOOD_REQUESTS: Final = 200
_FLOOD_WINDOWS: Final = 4
#: The manual promises that a person is gone after this time.
_ONLINE_S: Final = 30
_PEOPLE_MAX: Final = 64
_EVENTS_MAX: Final = 32


async def run(stage: Stage) -> None:
    site = Site(stage)
    if servers := await site.connect(stage.plan.client_count):
        check = {"presence": _presence, "limiter": _limiter, "metering": _metering}[stage.plan.recipe]
        stage.report.event(f"{len(servers)} servers run the recipe", "recipes")
        site.judge("purpose", [problem async for problem in check(site, servers * stage.plan.task_count)])


def _recipe(name: str) -> Any:
    names: dict[str, Any] = {}
    exec("\n".join(re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)), names)
    return names[name]


async def _limiter(site: Site, tasks: list[Server]) -> AsyncIterator[str]:
    """The limiter refuses nobody below the limit, and passes no more than the limit."""
    allow = _recipe("allow")
    window_s = max(1, site.plan.ttl_s)

    async def passes(servers: list[Server], user: str, limit: int, within_s: float) -> list[tuple[float, float]]:
        async def request(server: Server) -> tuple[float, float] | None:
            await asyncio.sleep(site.draw.uniform(0, within_s))
            began_s = site.now_s()
            is_allowed = await site.run(server, allow, server.cache, user, limit, window_s)
            site.stage.report.event(f"{server.process.name} answers {is_allowed} to {user} of {began_s:.3f} s", "calls")
            return (began_s, site.now_s()) if is_allowed else None

        return [span for span in await asyncio.gather(*map(request, servers)) if span]

    if refused := len(tasks) - len(await passes(tasks, "ada", len(tasks), site.plan.arrival_s)):
        yield f"the limiter refuses {refused} of {len(tasks)} requests below the limit"
    spans = await passes(site.draw.choices(tasks, k=_FLOOD_REQUESTS), "eve", _LIMIT, _FLOOD_WINDOWS * window_s)
    if len(spans) < _LIMIT:
        yield f"the limiter passes only {len(spans)} requests of a flood, with a limit of {_LIMIT}"
    if problem := excess(spans, _LIMIT, window_s):
        yield problem


def excess(spans: Sequence[tuple[float, float]], limit: int, window_s: float) -> str:
    """Return a problem if some period contains more of `spans` than the windows that it can touch allow."""
    for first_s, _ in spans:
        for count, last_s in enumerate(sorted(end_s for began_s, end_s in spans if began_s >= first_s), 1):
            if count > limit * (math.ceil((last_s - first_s) / (window_s - SKEW_S)) + 1):
                return f"{count} requests pass in {last_s - first_s:.3f} s, with a limit of {limit} in {window_s:g} s"
    return ""


async def _presence(site: Site, tasks: list[Server]) -> AsyncIterator[str]:
    """The screen shows all who are online without a break, and loses the others in time."""
    stay_online = _recipe("stay_online")
    notice_s = 2 + 3 * FIELD * site.trip_s
    shown: list[set[str]] = [set()]
    tasks[0].process.create_task(_recipe("follow")(tasks[0].cache, shown.append))
    people = {}
    for number, server in enumerate(tasks[:_PEOPLE_MAX]):
        people[f"p{number}"] = server.process.create_task(stay_online(server.cache, f"p{number}"))
        await asyncio.sleep(site.plan.arrival_s / len(tasks))
    await asyncio.sleep(notice_s)
    del shown[:-1]
    await asyncio.sleep(site.draw.uniform(0, 10))
    if missing := people.keys() - shown[0]:
        yield f"{sorted(missing)} are not shown after {notice_s:.3f} s"
    for name in site.draw.sample(list(people), (len(people) + 1) // 2):
        people.pop(name).cancel()
    await asyncio.sleep(_ONLINE_S + notice_s)
    if missing := people.keys() - set.intersection(*shown):
        yield f"{sorted(missing)} are online, but were not always shown"
    if gone := shown[-1] - people.keys():
        yield f"{sorted(gone)} have left, but are still shown"


async def _metering(site: Site, tasks: list[Server]) -> AsyncIterator[str]:
    """Each event counts once, although two servers get it, and the first may be cancelled."""
    record = _recipe("record")
    events = range(min(len(tasks) + 2, _EVENTS_MAX))

    async def deliver(event: int, *, is_cancelled: bool) -> None:
        await asyncio.sleep(site.draw.uniform(0, site.plan.arrival_s))
        server = site.draw.choice(tasks)
        if is_cancelled:
            task = server.process.create_task(record(server.cache, "ada", event, 3**event))
            server.process.call_later(site.draw.uniform(0, COMMIT * site.trip_s), task.cancel)
        else:
            await site.run(server, record, server.cache, "ada", event, 3**event)
            site.stage.report.event(f"{server.process.name} has recorded event {event}", "calls")

    began_s = site.now_s()
    both = (site.plan.impatience != "none", False)
    await asyncio.gather(*(deliver(event, is_cancelled=each) for event in events for each in both))
    allowed_s = site.plan.arrival_s + (2 * len(events) + 1) * (COMMIT + QUEUE_TRIPS) * site.trip_s
    if (took_s := site.now_s() - began_s) > allowed_s:
        yield f"{len(events)} events take {took_s:.3f} s, and may take {allowed_s:.3f} s"
    used = await site.run(tasks[0], tasks[0].cache.namespace("exact").get, "used:ada")
    if used != (expected := sum(3**event for event in events)):
        yield f"the sum is {used} in place of {expected}"
