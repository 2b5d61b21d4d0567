"""The result of one run: its events, its violations, and the checkers that gave a verdict."""

import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import NamedTuple

from sim.base.clock import START_US, World
from sim.protocol.checkers.base import EXCUSES_SEPARATOR


class Violation(NamedTuple):
    """A broken promise, and the name of the checker that found it."""

    checker: str
    text: str


@dataclass
class Result:
    """The result of one seed."""

    seed: int
    workload: str
    #: The mutant that was in place, or an empty string.
    mutant: str = ""
    violations: list[Violation] = field(default_factory=list)
    #: The checkers that examined the run and reached a verdict, good or bad.
    verdicts: set[str] = field(default_factory=set)
    #: The checkers that could not decide a part of the run.
    undecided: set[str] = field(default_factory=set)
    #: Checker -> the keys for which it allowed a limit of the protocol.
    left_out: dict[str, set[str]] = field(default_factory=dict)
    #: How often things happened, such as "kills" or "calls".
    counts: Counter[str] = field(default_factory=Counter)
    #: The actions of `whole` that have succeeded.
    actions: set[str] = field(default_factory=set)
    #: A hash of all events with their times. Equal seeds have equal digests.
    digest: str = ""
    #: The settings that replaced those of the seed.
    settings: dict[str, object] = field(default_factory=dict)

    @property
    def excuses(self) -> dict[str, str]:
        """For each checker of the run: why it did not judge everything, or an empty string."""
        return (
            dict.fromkeys(sorted(self.verdicts), "")
            | {name: EXCUSES_SEPARATOR.join(sorted(texts)) for name, texts in self.left_out.items()}
            | dict.fromkeys(sorted(self.undecided), "a part was too long to decide")
        )

    @property
    def replay(self) -> str:
        """The command that repeats the run, and prints its events."""
        mutant = f" --mutant {self.mutant}" if self.mutant else ""
        settings = "".join(f" --set {name}={value}" for name, value in self.settings.items())
        return f"python -m sim.product run {self.seed} --workload {self.workload}{mutant}{settings} --trace"


class Report:
    """Fills `result` during a run. `show` gets each event as a line."""

    def __init__(self, world: World, result: Result, show: Callable[[str], None] | None) -> None:
        self.result = result
        #: Events leave out the names of these temporary directories, which the seed does not decide.
        self.directories: list[str] = []
        #: By the name of a process: when it was last killed, or failed to free pages.
        self.setbacks_us: dict[str, int] = {}
        self._world = world
        self._show = show

    def event(self, text: str, counted_as: str = "") -> None:
        """Note that something happened now."""
        for directory in self.directories:
            text = text.replace(directory, "")
        line = f"{(self._world.now_us - START_US) / 1e6:10.6f} {text}"
        self.result.digest = blake2b((self.result.digest + line).encode(), digest_size=8).hexdigest()
        if counted_as:
            self.result.counts[counted_as] += 1
        if self._show is not None:
            self._show(line)

    def note_setback(self, process_name: str) -> None:
        """Note that a process may have left unused pages now."""
        self.setbacks_us[process_name] = self._world.now_us

    def verdict(self, checker: str, problem: str = "") -> None:
        """Note a checker's verdict. `problem` is empty if the promise was kept."""
        self.result.verdicts.add(checker)
        if problem:
            self.event(f"VIOLATION {checker}: {problem.splitlines()[0]}")
            self.result.violations.append(Violation(checker, problem))

    def leave_out(self, checker: str, what: str, text: str) -> None:
        """Note the event `text`, in which a checker makes an exception. Summaries name `what` it did not judge."""
        self.event(text)
        self.result.left_out.setdefault(checker, set()).add(f"judged except for {what}")

    def bug(self, text: str, error: BaseException | None) -> None:
        """Note an exception that nobody caught."""
        self.verdict("no-crash", f"{text}: {error!r}\n{''.join(traceback.format_exception(error)[-4:])}")
