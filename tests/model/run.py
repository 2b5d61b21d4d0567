"""Search the Spin models with all their rules, and without each rule (docs/internals/spin.md).

A model has to pass a complete search. Without a rule, it has to break the property that the rule protects.
This script needs only the standard library, Spin and gcc.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

HERE: Final = Path(__file__).resolve().parent
MEMORY_MB: Final = 2000
SEARCH_DEPTH_MAX: Final = 100_000
SECONDS_MAX: Final = 600
PASSES: Final = "passes"


class Check(NamedTuple):
    """One search: a model, its preprocessor switches, and `PASSES` or the property that has to break."""

    model: str
    switches: str
    expected: str


CHECKS: Final = (
    Check("ballots", "", PASSES),
    Check("ballots", "NO_PREDECESSOR_CHECK", "chain"),
    Check("ballots", "NO_LOCKED_REFUSAL", "chain"),
    Check("ballots", "NO_HIGHER_CERTIFICATE", "chain"),
    Check("ballots", "NO_UNLOCKING", "writable"),
    Check("ballots", "NO_PROMISE_AT_LOCK", "chain"),
    Check("ballots", "NO_LATER_LOCK_STAYS", "chain"),
    Check("ballots", "NO_FLOOR_AFTER_FORGETTING", "chain"),
    Check("ballots", "NO_WAIT_BEFORE_REPORTS", "chain"),
    Check("ballots", "NO_2F_PLUS_1_REPORTS", "chain"),
    Check("ballots", "NO_LOCKS_IN_REPORTS", "chain"),
    Check("ballots", "NO_OVERDUE_LOCK", "writable"),
    Check("ballots", "NO_WAIT_UNTIL_OVERDUE", "chain"),
    Check("ballots", "NO_GAP_AFTER_OVERDUE_LOCK", "chain"),
    Check("ballots", "NO_VALUE_KEEPS_OVERDUE_LOCK", "chain"),
    Check("ballots", "REVOCATION", PASSES),
    Check("ballots", "REVOCATION NO_REVOKED_ENTRY_STAYS ONLY_BLOCKS", "writable"),
    Check("ballots", "REVOCATION NO_REVOKED_LOCK_STAYS", "chain"),
    Check("ballots", "REVOCATION NO_FINISH_OF_REVOKED", "writable"),
    Check("repair", "", PASSES),
    Check("repair", "NO_FLOOR_AFTER_FORGETTING", "takes_latest"),
    Check("repair", "NO_EVICTED_ONLY_FOR_TOMBSTONES", "no_lost_entry"),
    Check("repair", "NO_DOUBT", "no_stale_read"),
    Check("repair", "NO_FENCE_BELOW_LOCK", "no_lost_entry"),
    Check("repair", "NO_ZERO_FENCE_WHILE_SILENT", "no_lost_entry"),
    Check("repair", "NO_INCARNATION", "no_lost_entry"),
    Check("repair", "NO_EXCEPTION_FOR_LISTED", "no_lost_entry"),
    Check("repair", "NO_LIMIT_AFTER_FORGETTING", "no_lost_entry"),
    Check("repair", "NO_2F_COMPARISONS", "no_lost_entry"),
    Check("repair", "NO_Q_FENCES", "no_lost_entry"),
    Check("repair", "NO_F_PLUS_1_WITNESSES", "no_lost_entry"),
    Check("repair", "NO_WITNESSES", "writable"),
    Check("repair", "NO_END_OF_QUESTION", "no_lost_entry"),
    Check("repair", "NO_DROP", "writable"),
    Check("repair", "NO_IGNORING_OBSOLETE_REPORTS", "writable"),
    Check("repair", "NO_TAKE", "writable"),
    Check("repair", "NO_Q_DIGESTS", "no_stale_read"),
    Check("repair", "NO_LOCK_WITH_TAKEN_ENTRY", "takes_latest"),
    Check("repair", "NO_COMMIT_ENDS_TAKE", "no_stale_read"),
    Check("repair", "NO_OPEN_ABOVE_LOCK", "no_stale_read"),
    Check("repair", "NO_REFUSAL_OF_EARLIER_LINE", "no_lost_entry"),
    Check("repair", "NO_OWN_FENCE_IN_COMPARISON", "no_lost_entry"),
    Check("repair", "LOW_FENCE_ANSWERS", "writable"),
    Check("repair", "HOLDERS_END_DOUBT", "no_stale_read"),
    Check("floor", "", PASSES),
    Check("floor", "EMPTY", PASSES),
    Check("floor", "NO_CATCH_UP", "lasts"),
    Check("floor", "NO_2F_PEERS", "lasts"),
    Check("floor", "NO_WAIT_FOR_WRITES", "lasts"),
    Check("floor", "NO_PLAIN_FLOOR", "lasts"),
    Check("floor", "NO_FLOOR_AS_EVIDENCE", "lasts"),
    Check("floor", "NO_F_PLUS_1_DROPPED", "lasts"),
    Check("floor", "EMPTY NO_MARK_OF_RECOVERY", "lasts"),
    Check("floor", "EMPTY NO_ENDLESS_RECOVERY", "lasts"),
    Check("creations", "", PASSES),
    Check("creations", "RIVAL", PASSES),
    Check("creations", "NO_FLOOR_OVER_FIELDS", "lasts"),
    Check("creations", "NO_STRANDING", "lasts"),
    Check("creations", "NO_RETURN_TO_LIFE", "lasts"),
    Check("creations", "RIVAL NO_PROLONGED_PROMISE", "lasts"),
    Check("creations", "RIVAL NO_Q_HOLDERS", "lasts"),
    Check("ends", "", PASSES),
    Check("ends", "LIAR FORMER", PASSES),
    Check("ends", "LIAR", "lasts"),
    Check("ends", "NO_LATE_ENDS", "lasts"),
    Check("ends", "NO_LATE_ENDS_IN_REPORTS", "lasts"),
    Check("ends", "LIAR FORMER NO_QUESTION_FOR_FIELDS", "lasts"),
    Check("repair", "NO_FENCE_BELOW_LAPSED_LOCK", "no_lost_entry"),
    Check("repair", "NO_LOCK_ENDS_LAPSED_LOCK", "no_lost_entry"),
    Check("repair", "NO_LAPSE_ONLY_ABOVE_NAMED_FENCE", "no_lost_entry"),
    Check("repair", "OWN_FENCE_BESIDE_LIAR", "no_lost_entry"),
    Check("locks", "", PASSES),
    Check("locks", "NO_LAPSED_LOCK ONLY_SPLITS", "no_split"),
    Check("locks", "NO_WAIT_FOR_ALL_PEERS", "granters_stay_open"),
    Check("locks", "NO_AGREEMENT", "deletion_spreads"),
    Check("locks", "NO_WAIT_FOR_LAGGING_PEER", "deletion_spreads"),
    Check("locks", "NO_NEW_AGREEMENT_AFTER_STORING", "deletion_spreads"),
    Check("locks", "LATE_CERTIFICATE ONLY_SPLITS", "no_split"),
    Check("expiry", "", PASSES),
    Check("expiry", "NO_HOLD", "final"),
    Check("expiry", "NO_TIMELY_VOTES", "final"),
    Check("expiry", "NO_CLOCK_IN_ANSWERS", "final"),
    Check("expiry", "NO_END_OF_LOCKS", "final"),
    Check("expiry", "NO_LOCK_KEEPS_HOLD", "final"),
    Check("expiry", "NO_HOLDS_IN_REPORTS", "final"),
    Check("expiry", "ONLY_PROLONGS", "never_prolonged"),
    Check("expiry", "ONLY_MISSES", "never_missed"),
    Check("pages", "", PASSES),
    Check("pages", "TWO_SWEEPERS", PASSES),
    Check("pages", "SURVIVOR", PASSES),
    Check("pages", "NO_EXPECTED_VERSION", "whole"),
    Check("pages", "NO_EXPECTED_OWNER", "whole"),
    Check("pages", "NO_COMMIT_BEFORE_FREE", "whole"),
    Check("pages", "NO_NEW_VERSION", "whole"),
    Check("pages", "NO_REWRITE_OF_ROOT", "whole"),
    Check("pages", "NO_REWRITE_OF_EMPTY_SLOT", "whole"),
    Check("pages", "NO_REWRITE_OF_OWNER", "whole"),
    Check("pages", "NO_OWNER_BEFORE_ROOT", "whole"),
    Check("pages", "NO_LIST_BEFORE_REWRITE", "whole"),
    Check("pages", "NO_CHECK_AFTER_LOSS", "whole"),
    Check("pages", "NO_SEARCH_FOR_ROOT", "kept"),
    Check("pages", "NO_EMPTY_OWNER", "whole"),
    Check("pages", "SURVIVOR NO_OWNER_AGAIN", "freed"),
    Check("pages", "SURVIVOR NO_FREE_WITHOUT_OWNER", "freed"),
)


def verdict(output: str) -> str:
    """Return `PASSES`, the property that broke, or the reason why the verifier's `output` proves nothing."""
    if broken := re.search(r"assertion violated +(.+?) \(at depth", output):
        return broken[1]
    for sign in ("max search depth too small", "MEMLIM", "out of memory", "Search not completed", "Interrupted"):
        if sign in output:
            return f"incomplete: {sign}"
    if "Full statespace search" in output and re.search(r"errors: 0$", output, re.MULTILINE):
        return PASSES
    return "incomplete: no result"


def _output(command: Sequence[str], folder: str) -> str:
    return subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True, timeout=SECONDS_MAX).stdout


def search(check: Check, *, trace: bool) -> tuple[str, int, str]:
    """Return the verdict, the number of states, and with `trace` the steps that break a property."""
    source = f"{check.model}.pml"
    switches = [f"-D{switch}" for switch in check.switches.split()]
    if check.expected not in (PASSES, "writable"):
        switches.append("-DSAFETY_ONLY")  # A blocked slot must not end the search before it finds the worse fault.
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(HERE / source, folder)
        # A search that stops at its first violation takes less time than the optimiser.
        level = "-O1" if check.expected == PASSES else "-O0"
        try:
            _output(["spin", *switches, "-a", source], folder)
            _output(["gcc", "-w", level, "-DSAFETY", "-DNOFAIR", f"-DMEMLIM={MEMORY_MB}", "-o", "pan", "pan.c"], folder)
            # -E: a process may stop anywhere. -n: no list of unreached lines. -w: 2^22 buckets for the states.
            output = _output(["./pan", "-E", "-n", "-w22", f"-m{SEARCH_DEPTH_MAX}"], folder)
            steps = ""
            if trace and Path(folder, f"{source}.trail").exists():
                statements = ["-p"] if check.model == "pages" else []  # The other models print their steps.
                steps = _output(["spin", *switches, "-t", "-T", *statements, source], folder)
        except subprocess.TimeoutExpired:
            return f"incomplete: more than {SECONDS_MAX} s", 0, ""
        except subprocess.CalledProcessError as error:
            return f"incomplete: {error.cmd[0]} exited with {error.returncode}", 0, error.stdout + error.stderr
    states = re.search(r"(\S+) states, stored", output)
    return verdict(output), int(float(states[1])) if states else 0, steps


def install_tools() -> None:
    """Install Spin and gcc with apt-get if they are missing. Exit with advice if that is not possible."""
    missing = [tool for tool in ("spin", "gcc") if not shutil.which(tool)]
    if not missing:
        return
    packages = [*missing, "libc6-dev"]
    if shutil.which("apt-get") and (os.geteuid() == 0 or shutil.which("sudo")):
        apt = ["apt-get", "-qq"] if os.geteuid() == 0 else ["sudo", "-n", "apt-get", "-qq"]
        print(f"Installing {' and '.join(missing)} with apt-get.", flush=True)
        subprocess.run([*apt, "update"], check=False)  # The lists that apt-get already has may be enough.
        subprocess.run([*apt, "install", "-y", "--no-install-recommends", *packages], check=False)
    if not all(map(shutil.which, missing)):
        sys.exit(
            f"Could not install {' and '.join(missing)}.\n"
            f"On Debian or Ubuntu: sudo apt-get install {' '.join(packages)}\n"
            "On other systems, put Spin (https://spinroot.com) and gcc on the PATH."
        )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the chosen checks, and return 0 if each one ended as expected."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="models or switches, such as pages or NO_DROP. Default: all")
    parser.add_argument("--trace", action="store_true", help="print the steps that break a property")
    options = parser.parse_args(arguments)
    names = set(options.names)
    if unknown := names - {name for check in CHECKS for name in (check.model, *check.switches.split())}:
        parser.error(f"no model or switch is called {', '.join(sorted(unknown))}. CHECKS in {__file__} lists them")
    chosen = [check for check in CHECKS if not names or names & {check.model, *check.switches.split()}]
    install_tools()
    print(f"{'model':9} {'switches':32} {'states':>10} {'seconds':>8}  result", flush=True)
    wrong = 0
    begin = time.monotonic()
    for check in chosen:
        start = time.monotonic()
        found, states, steps = search(check, trace=options.trace)
        if found == check.expected:
            result = found if found == PASSES else f"breaks {found}, as it must"
        else:
            wrong += 1
            result = f"WRONG: expected {check.expected}, found {found}"
        seconds = time.monotonic() - start
        print(f"{check.model:9} {check.switches or '-':32} {states:10,} {seconds:8.1f}  {result}", flush=True)
        print(steps, end="")
    print(f"{len(chosen) - wrong} of {len(chosen)} searches ended as expected, in {time.monotonic() - begin:.0f} s.")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
