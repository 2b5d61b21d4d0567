"""Counts the commands of a gateway's clients, for INFO, the metrics and the dashboard."""

import logging
import time
from collections import Counter, deque
from contextlib import suppress
from typing import Final

import msgspec

from quorumcache.driver.runtime.statistics import Served
from quorumcache.gateway.redis.settings import Worker
from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.keyspace.view import LookupTally
from quorumcache.telemetry.timings import Histogram, Timings

#: Scripts may invent errors. Further first words count as ERR.
ERROR_WORDS_MAX: Final = 128
_ERROR_WORD_LENGTH_MAX: Final = 32
#: The rates of INFO are means over this many calls of `Counts.tick`.
_RATE_TICKS: Final = 3
_LOG: Final = logging.getLogger(__name__)


class InfoTotals(msgspec.Struct):
    """All that INFO adds up over the processes of a gateway."""

    #: By the names in INFO.
    numbers: dict[str, int | float]
    #: The next four are by command.
    calls: dict[str, int]
    rejected: dict[str, int]
    failed: dict[str, int]
    durations: dict[str, Histogram]
    #: By the first word of the reply.
    errors: dict[str, int]

    def add(self, other: InfoTotals) -> None:
        """Add the totals of another process."""
        for name, number in other.numbers.items():
            self.numbers[name] = self.numbers.get(name, 0) + number
        pairs = zip(self._counters(), other._counters(), strict=True)
        for own, more in pairs:
            own.update({name: own.get(name, 0) + count for name, count in more.items()})
        for name, histogram in other.durations.items():
            self.durations[name] = self.durations.get(name, Histogram()).plus(histogram)

    def _counters(self) -> tuple[dict[str, int], ...]:
        return self.calls, self.rejected, self.failed, self.errors


class Counts:
    """The counts of one process. The executor adds those of committed jobs to `tally`."""

    def __init__(self, tally: LookupTally) -> None:
        self.tally = tally
        #: The time from the start of a command's batch to its reply.
        self.timings = Timings()
        #: Commands that were refused before they ran.
        self.rejected = Counter[str]()
        self.errors = Counter[str]()
        self.input_bytes = self.output_bytes = 0
        self._samples: deque[tuple[float, int, int, int]] = deque(maxlen=_RATE_TICKS + 1)

    def reset(self) -> None:
        """Set all counts to 0, as CONFIG RESETSTAT does."""
        self.tally.clear()
        for counts in (self.timings.histograms, self.rejected, self.errors, self._samples):
            counts.clear()
        self.input_bytes = self.output_bytes = 0

    def note_calls(self, names: list[str], took_s: float | None) -> None:
        """Count the commands of one batch. `took_s` is None if the batch may have waited for other clients."""
        is_uniform = names.count(names[0]) == len(names)
        for name, count in ((names[0], len(names)),) if is_uniform else Counter(names).items():
            if took_s is None:
                self.tally.calls[name] += count
            else:
                self.timings.add(name, took_s, count)

    def note_error(self, error: ErrorReply) -> None:
        """Count an error reply by its first word."""
        word = str(error)[: _ERROR_WORD_LENGTH_MAX + 1].partition(" ")[0]
        is_plain = len(word) <= _ERROR_WORD_LENGTH_MAX and word.isascii() and word.replace("_", "").isalnum()
        has_room = word in self.errors or len(self.errors) < ERROR_WORDS_MAX
        self.errors[word if is_plain and has_room else "ERR"] += 1

    @property
    def calls(self) -> dict[str, int]:
        """How often each command has run, also in transactions and scripts."""
        calls = Counter(self.tally.calls)
        calls.update({name: sum(histogram.counts) for name, histogram in self.timings.histograms.items()})
        return dict(calls)

    def served(self) -> Served:
        """Return the counts for the dashboard."""
        return Served(self.tally.hits_count, self.tally.misses_count, self.calls, self.timings)

    def tick(self) -> None:
        """Take a sample for the rates. Call this about once a second."""
        self._samples.append((time.monotonic(), sum(self.calls.values()), self.input_bytes, self.output_bytes))

    def totals(self, numbers: dict[str, float]) -> InfoTotals:
        """Return a copy of the counts, together with more `numbers`."""
        calls = self.calls
        tally = self.tally
        rates = [0.0] * 3
        if len(self._samples) > 1:
            span_s, *increases = (new - old for old, new in zip(self._samples[0], self._samples[-1], strict=True))
            rates = [increase / max(span_s, 1e-3) for increase in increases]
        numbers = numbers | {
            "total_commands_processed": sum(calls.values()),
            "instantaneous_ops_per_sec": round(rates[0]),
            "total_net_input_bytes": self.input_bytes,
            "total_net_output_bytes": self.output_bytes,
            "instantaneous_input_kbps": rates[1] / 1024,
            "instantaneous_output_kbps": rates[2] / 1024,
            "keyspace_hits": tally.hits_count,
            "keyspace_misses": tally.misses_count,
            "total_error_replies": self.errors.total(),
        }
        durations = dict(self.timings.histograms)
        return InfoTotals(numbers, calls, dict(self.rejected), dict(tally.failures), durations, dict(self.errors))


class OtherProcesses:
    """Exchanges totals with the other processes of a gateway, through files.

    A monitor reaches another process with each connection. Its counters would otherwise jump back and forth.
    """

    def __init__(self, worker: Worker) -> None:
        self._paths = [worker.scripts / f"totals-{number}" for number in range(worker.count)]
        self._own = self._paths.pop(worker.number)
        self._totals: dict[str, InfoTotals] = {}
        self._has_warned = False

    def publish(self, totals: InfoTotals) -> None:
        """Replace the totals of this process."""
        try:
            (draft := self._own.with_suffix(".new")).write_bytes(msgspec.msgpack.encode(totals))
            with suppress(FileNotFoundError):  # SCRIPT FLUSH empties the directory.
                draft.replace(self._own)
        except OSError as problem:
            if not self._has_warned:
                _LOG.warning("INFO at the gateway's other processes lacks the counts of this one: %s", problem)
            self._has_warned = True

    def totals(self) -> list[InfoTotals]:
        """Return the totals that the other processes have published last."""
        for path in self._paths:
            with suppress(FileNotFoundError):
                self._totals[path.name] = msgspec.msgpack.decode(path.read_bytes(), type=InfoTotals)
        return list(self._totals.values())
