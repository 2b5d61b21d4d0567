"""The page that a soak ends in: what ran, what was covered, and what failed."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final

from sim.base.record import MESSAGE_KINDS
from sim.protocol.adversary.shared_knowledge import FORGED_PARTS
from sim.protocol.campaign import Verdicts
from tests.soak import rules
from tests.soak.lines import LineCoverage
from tests.soak.runs import Outcome

#: The page also gives the share of lines that had run after this many seeds.
MILESTONE_SEEDS: Final = 2_000


class Page:
    """Adds up outcomes. `title` says which seeds ran."""

    def __init__(self, title: str) -> None:
        self.title = title
        self.runs: Counter[str] = Counter()
        self.seeds_count = 0
        self.failed: list[Outcome] = []
        self._events: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._sent: Counter[str] = Counter()
        self._forged: Counter[str] = Counter()
        self._verdicts = Verdicts()
        self._lines = LineCoverage()
        self._at_milestone = ""

    def add(self, outcome: Outcome, *, is_simulated: bool = True) -> None:
        """Count one run."""
        self.runs[outcome.part] += 1
        self._events[outcome.part] += outcome.events
        self._sent += outcome.sent
        self._forged += outcome.forged
        self._verdicts.add(outcome.excuses)
        self._lines.add(outcome.lines_run)
        self.seeds_count += is_simulated
        if self.seeds_count == MILESTONE_SEEDS:
            self._at_milestone = self._lines.summary()
        if outcome.violation:
            self.failed.append(outcome)

    def text(self, *, details: bool) -> str:
        """Return the page. With `details`, tables of all messages, rules and files come first."""
        events = [f"events of {part}: {_counted(counts)}" for part, counts in self._events.items()]
        sections = {
            **(self._details() if details and self.seeds_count else {}),
            "What ran": [self.title, f"runs: {_counted(self.runs)}", *events],
            "What was covered": self._covered() if self.seeds_count else [],
            "Verdicts": self._verdicts.lines(),
            "Result": [*map(failure_text, self.failed), f"{self.runs.total():,} runs: {len(self.failed)} failed"],
        }
        return "\n\n".join("\n".join([f"## {name}", *rows]) for name, rows in sections.items() if rows) + "\n"

    def _covered(self) -> list[str]:
        has_milestone = self.seeds_count > MILESTONE_SEEDS
        return [
            _share("message types sent", MESSAGE_KINDS, self._sent),
            _share("message types forged", MESSAGE_KINDS, self._forged),
            _share("parts of messages forged", FORGED_PARTS, self._forged),
            f"rules: {rules.summary()}",
            *([f"lines after {MILESTONE_SEEDS:,} seeds: {self._at_milestone}"] if has_milestone else []),
            f"lines after {self.seeds_count:,} seeds: {self._lines.summary()}",
        ]

    def _details(self) -> dict[str, list[str]]:
        rows = [f"{kind:20} {self._sent[kind]:12,} {self._forged[kind]:12,}" for kind in MESSAGE_KINDS]
        rows += [f"{part:20} {'':12} {self._forged[part]:12,}" for part in FORGED_PARTS]
        return {
            "Messages": [f"{'':20} {'sent':>12} {'forged':>12}", *rows],
            "Rules and their mutants": rules.details(),
            "Lines that never ran": self._lines.details(),
        }


def failure_text(outcome: Outcome) -> str:
    """Return the violation of a failed run, and the command that repeats it."""
    return f"FAILED: {outcome.violation}\n  replay: {outcome.replay}"


def _share(what: str, names: Iterable[str], counts: Counter[str]) -> str:
    known = list(names)
    never = [name for name in known if not counts[name]]
    return f"{what}: {len(known) - len(never)} of {len(known)}" + (f"; never: {', '.join(never)}" if never else "")


def _counted(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in counts.most_common()) or "none"
