"""Tells the nodes what one client has seen, so that operators can find lying nodes and watch the clients' load.

Only a client can compare the answers of several nodes, or time a whole call. So it regularly signs a report, called a
*testimony*, with the lies that it caught and with its figures for the dashboard. It sends the report to f+1 nodes,
because up to f nodes may be faulty and drop it. core/testimony.py defines the report.

A client that leaves sends its last report over its open sessions, because a new connection would delay its exit.
"""

import asyncio
import random
import zlib
from collections import Counter, deque
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.client.inquiry import Inquiry
from quorumcache.core.testimony import (
    MINUTE_US,
    TESTIFY_US,
    CommandFigures,
    LieLog,
    Testimony,
    sign_testimony,
)
from quorumcache.driver.runtime.statistics import Statistics
from quorumcache.net.dialing.link import Link
from quorumcache.net.dialing.peers import Http
from quorumcache.net.testimonies import post_testimony
from quorumcache.telemetry.timings import BOUNDS_S, Histogram
from quorumcache.wire.keys import SigningKey

HOT_NAMESPACES_MAX: Final = 10
#: A gateway reports this many of its busiest commands, and as many of its slowest.
REPORTED_COMMANDS_MAX: Final = 12
#: If the nodes are crowded, a client sends only one of so many testimonies.
_CROWDED_PERIODS: Final = 3

_random: Final = random.SystemRandom()


def figure_name(event: str, namespace: str) -> str:
    """Return the name of a namespace's "hits" or "misses" in `Testimony.namespaces`. The whole name may be too long."""
    return f"{event}:{zlib.crc32(namespace.encode()):x}"


class _Figures(NamedTuple):
    counts: Counter[str]
    namespaces: Counter[str]
    hits: Counter[str]
    misses: Counter[str]
    latencies_us: Counter[int]
    calls: Counter[str]
    durations: dict[str, Histogram]


_NO_FIGURES: Final = _Figures(Counter(), Counter(), Counter(), Counter(), Counter(), Counter(), {})


class Reporter:
    """Testifies for one client with its writer's `key`. After an idle minute, it withdraws its counts and stops."""

    def __init__(self, key: SigningKey, statistics: Statistics, http: Http, now_us: int) -> None:
        self._key = key
        self._statistics = statistics
        self._http = http
        self._process = _random.getrandbits(61)
        self._lies = LieLog()
        self._has_unreported = False
        self._has_shown_counts = False
        #: Recent snapshots of the totals. The first of them is a minute old.
        self._totals = deque([_NO_FIGURES], MINUTE_US // TESTIFY_US)
        self._due_us = now_us + TESTIFY_US
        self._posting: asyncio.Task[None] | None = None

    def tick(self, core: Coordinator, links: Iterable[Link], now_us: int, *, is_crowded: bool = False) -> None:
        """Start a cross-check of each node that was outvoted, and send a testimony if one is due.

        The caller has to send the outbox of `core`. If the nodes are crowded, figures without new lies are sent only
        often enough to stay fresh, because each testimony costs TLS handshakes.
        """
        while core.outvoted:
            core.schedule(Inquiry(core, *core.outvoted.popitem(), now_us))
        self._take_lies(core, now_us)
        if now_us >= self._due_us:
            self._due_us += TESTIFY_US * (1 + (now_us - self._due_us) // TESTIFY_US)
            is_own_period = (self._process + self._due_us // TESTIFY_US) % _CROWDED_PERIODS == 0
            if is_own_period or self._has_unreported or not is_crowded:
                self._testify(core, links, now_us)
            else:
                self._last_minute(core)  # This moves the minute on.

    async def stop(self, core: Coordinator, links: Iterable[Link], now_us: int) -> None:
        """Report the last lies and figures, if there are any, and stop. This waits for no node."""
        self._take_lies(core, now_us)
        self.abandon()
        if (signed := self._signed_testimony(core, now_us)) is not None:
            usable = deque(link for link in links if link.up and not link.is_silent)
            usable.rotate(self._process)
            for link in islice(usable, core.configuration.f + 1):
                await link.send_last_testimony(signed)
        if self._posting is not None:
            await asyncio.wait([self._posting])

    def abandon(self) -> None:
        """Cancel a testimony that is on its way."""
        if self._posting is not None:
            self._posting.cancel()

    def _take_lies(self, core: Coordinator, now_us: int) -> None:
        for (node, offence), count in core.lies.items():
            self._lies.note(core.configuration.nodes[node].key, offence, core.clock.time_us(now_us), count)
            self._has_unreported = True
        core.lies.clear()

    def _testify(self, core: Coordinator, links: Iterable[Link], now_us: int) -> None:
        if (signed := self._signed_testimony(core, now_us)) is None:
            return
        # One of f+1 nodes is correct and keeps the testimony.
        nodes = [link.node for link in links if link.up]
        chosen = _random.sample(nodes, min(len(nodes), core.configuration.f + 1))
        self.abandon()
        self._posting = asyncio.create_task(post_testimony(self._http, core.configuration, chosen, signed))

    def _signed_testimony(self, core: Coordinator, now_us: int) -> bytes | None:
        time_us = core.clock.time_us(now_us)
        accusations = self._lies.accusations(time_us)
        counts, namespaces, hits, misses, latencies_us, calls, durations = self._last_minute(core)
        counts += Counter(client_hits=hits.total(), client_misses=misses.total())
        if not (accusations or counts or self._has_shown_counts):
            return None
        self._has_shown_counts = bool(counts)
        hottest = dict(namespaces.most_common(HOT_NAMESPACES_MAX))
        for name, _ in (hits + misses).most_common(HOT_NAMESPACES_MAX):
            hottest |= {figure_name("hits", name): hits[name], figure_name("misses", name): misses[name]}
        figures = counts, hottest, latencies_us, _notable_commands(calls, durations)
        testimony = Testimony(self._key.public, self._process, time_us, accusations, *figures)
        self._has_unreported = False
        return sign_testimony(core.configuration, testimony, self._key.sign)

    def _last_minute(self, core: Coordinator) -> _Figures:
        statistics = self._statistics
        before = self._totals[0]
        counts = Counter(statistics.outcomes)
        counts["operations"] = counts.total()
        counts["overloaded"] = statistics.refused_count
        counts.update({name: core.counts[name] for name in ("reads_fast", "reads_settled")})
        # The histograms' last bucket has no upper bound, so report one minute as its bound.
        bounds_us = [*(round(bound_s * 1e6) for bound_s in BOUNDS_S), MINUTE_US]
        latencies_us = Counter[int]()
        for histogram in statistics.timings.histograms.copy().values():  # Another thread may add to the original.
            latencies_us.update(dict(zip(bounds_us, histogram.counts, strict=True)))
        names = (space.name for space in core.configuration.namespaces)  # A damaged request may have named any other.
        namespaces = +Counter({name: statistics.namespaces.get(name.encode(), 0) for name in names})
        hits = Counter(statistics.calls.hits.copy())
        misses = Counter(statistics.calls.misses.copy())
        calls = Counter[str]()
        durations = dict[str, Histogram]()
        if statistics.served is not None:
            served = statistics.served()
            del counts["found"], counts["missed"]  # Most of a gateway's reads are its own, and no program's.
            counts.update(hits=served.hits_count, misses=served.misses_count)
            calls.update(served.calls)
            durations = {name: Histogram().plus(each) for name, each in served.timings.histograms.items()}
        self._totals.append(_Figures(counts, namespaces, hits, misses, latencies_us, calls, durations))
        increases = {name: each.plus(before.durations.get(name, Histogram()), -1) for name, each in durations.items()}
        return _Figures(
            counts - before.counts,
            namespaces - before.namespaces,
            hits - before.hits,
            misses - before.misses,
            latencies_us - before.latencies_us,
            calls - before.calls,
            # CONFIG RESETSTAT makes totals fall.
            {name: each for name, each in increases.items() if min(each.sum_s, *each.counts) >= 0 and any(each.counts)},
        )


def _notable_commands(calls: Counter[str], durations: dict[str, Histogram]) -> dict[str, CommandFigures]:
    """Return the figures of the busiest and of the slowest commands."""

    def figures_of(name: str) -> CommandFigures:
        if (timed := durations.get(name)) is None:
            return CommandFigures(calls[name], 0, 0, 0, 0)
        p99_us, longest_us = (round(min(1e6 * timed.bound_s(share), MINUTE_US)) for share in (0.99, 1))
        return CommandFigures(calls[name], sum(timed.counts), round(1e6 * timed.sum_s), p99_us, longest_us)

    figures = {name: figures_of(name) for name, _ in calls.most_common()}
    slowest = sorted(figures, key=lambda name: -figures[name].longest_us)
    return {name: figures[name] for name in (*list(figures)[:REPORTED_COMMANDS_MAX], *slowest[:REPORTED_COMMANDS_MAX])}
