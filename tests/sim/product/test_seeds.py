"""Runs of the whole product: they pass, one seed decides them, and they find known faults."""

import os
import shlex
import subprocess
import sys
import time

import pytest

from quorumcache.driver.runtime import engine
from sim.base.patches import Patches
from sim.product.command import main
from sim.product.mutants import PRODUCT_MUTANTS
from sim.product.plan import NO_HINTS_MS
from sim.product.runner import run_seed
from sim.product.workloads import WITHOUT_FAULTS, WORKLOADS
from sim.product.workloads.redis import SORTS
from tests.sim.product.scripted import SCRIPTED

CHECKERS = {
    "whole": {"model", "results", "usefulness"},
    **{name: {"linearizable", "listings", "pages-whole", "pages-freed"} for name in ("redis", "expiries", *SORTS)},
    "lifetimes": {"linearizable", "pages-whole", "pages-freed"},
    "queues": {"jobs"},
    "revocation": {"revocation", "pages-whole"},
    "backups": {"backup"},
    "full": {"eviction"},
    "in-use": {"in-use", "ready"},
    "redis-in-use": {"in-use", "ready"},
    "locks": {"locks"},
    "large": {"model", "pages-freed"},
    "behind": {"write-behind", "cache-agrees", "turns"},
    "outbox": {"outbox"},
    "leak": {"leaked-key", "pages-whole"},
    "journal": {"journal", "pages-whole", "pages-freed"},
    "former": {"former-keys"},
    "leaver": {"held-back-ends"},
    "interrupted": {"no-blocked-key", "revocation"},
    "roots": {"late-roots", "pages-freed"},
    "members": {"members", "worn-keys"},
    "takeover": {"no-forgery"},
    "cheat": {"shared-keys"},
    "wear": {"worn-keys"},
    "peaks": {"below-capacity", "successes", "known-outcomes", "recovery", "refusals"},
    "day": {"no-failure", "time-to-live", "round-trips", "true-outcomes", "nothing-held"},
    "faulty-day": {"no-failure", "time-to-live", "round-trips", "true-outcomes", "nothing-held"},
    "workers-day": {"no-failure", "time-to-live", "round-trips", "true-outcomes", "nothing-held"},
    "agents": {"agent"},
    "recipes": {"purpose"},
    "hits": {"hits"},
}
#: With seed 127, a part of these runs is too long for the model to decide.
SEEDS = dict.fromkeys(("whole", "workers", "disks"), 128)
QUICK = ("whole", "behind", "day", "in-use")


@pytest.mark.parametrize(
    "workload", [x if x in QUICK else pytest.param(x, marks=pytest.mark.thorough) for x in WORKLOADS]
)
def test_a_seed_passes_and_its_checkers_give_a_verdict(workload: str) -> None:
    result = run_seed(SEEDS.get(workload, 127), workload)
    assert not result.violations, result.replay
    own = CHECKERS.get(workload, CHECKERS["whole"])
    assert result.verdicts - result.undecided >= own | {"no-crash", "progress", "writable"}
    has_faults = any(result.counts[fault] for fault in ("kills", "pauses", "peaks", "takeovers"))
    assert has_faults == (workload not in WITHOUT_FAULTS)
    assert engine.time is time


@pytest.mark.thorough
@pytest.mark.parametrize("workload", ["locks", "redis"])
def test_a_seed_passes_with_hints(workload: str) -> None:
    result = run_seed(127, workload, hints_from_ms=0)
    assert not result.violations, result.replay


def test_a_seed_repeats_its_run_in_the_same_process() -> None:
    first, other, again = (run_seed(seed, "locks", long_chance=0).digest for seed in (116, 100, 116))
    assert first == again != other


@pytest.mark.thorough
@pytest.mark.parametrize("workload", WORKLOADS)
def test_the_hash_seed_does_not_change_a_run(workload: str) -> None:
    command = [sys.executable, "-m", "sim.product", "run", "123", "--workload", workload]
    other = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    output = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": other}, text=True)
    assert f"digest: {run_seed(123, workload).digest}" in output


@pytest.mark.thorough
def test_a_failure_prints_the_command_that_replays_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["mutants", "loader-without-lease"]) == 0
    replay = shlex.split(capsys.readouterr().out.partition("python -m sim.product")[2])
    assert main(replay) == 1
    assert "VIOLATION model" in capsys.readouterr().out


@pytest.mark.thorough
@pytest.mark.parametrize("name", SCRIPTED)
def test_a_scripted_run_catches_the_mutant(name: str, pytestconfig: pytest.Config) -> None:
    options = ["-qx", "--tb=line", "--assert=plain", "-p", "no:cacheprovider", "-p", "tests.sim.product.scripted"]
    command = [sys.executable, "-m", "pytest", *options, "--mutant", name, "tests/" + "::".join(SCRIPTED[name])]
    ended = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, check=False)
    assert (ended.returncode, ": AssertionError" in ended.stdout) == (1, True), ended.stdout + ended.stderr


def test_each_mutant_finds_the_code_that_it_replaces() -> None:
    for mutant in PRODUCT_MUTANTS.values():
        patches = Patches()
        try:
            mutant.patch(patches)
        finally:
            patches.undo()


@pytest.mark.thorough
def test_get_does_not_report_a_string_as_missing_because_of_a_liar_and_a_dead_node() -> None:
    assert not run_seed(2333488, "strings", hints_from_ms=NO_HINTS_MS).violations


@pytest.mark.thorough
def test_keep_data_does_not_finish_a_thiefs_transaction_that_is_only_locked() -> None:
    assert not run_seed(10333480, "leak", hints_from_ms=NO_HINTS_MS).violations


@pytest.mark.thorough
def test_a_change_that_has_its_turn_outlasts_the_slow_removal_of_a_mark() -> None:
    assert not run_seed(8154, "whole").violations


@pytest.mark.thorough
def test_an_accepted_loss_unblocks_a_key_that_reached_half_of_the_nodes() -> None:
    assert not run_seed(5000061, "full", hints_from_ms=NO_HINTS_MS).violations


@pytest.mark.thorough
def test_a_restart_does_not_block_a_key_whose_deletion_found_no_room() -> None:
    assert not run_seed(21100806, "full").violations


@pytest.mark.thorough
def test_a_recovered_node_is_not_blocked_by_a_second_lock_of_its_entry() -> None:
    assert not run_seed(26667942, "full", hints_from_ms=NO_HINTS_MS).violations


@pytest.mark.thorough
def test_a_paused_gateways_commit_does_not_block_a_page_that_was_freed_meanwhile() -> None:
    assert not run_seed(27333493, "strings").violations


@pytest.mark.thorough
def test_the_command_runs_seeds_in_several_processes(pytestconfig: pytest.Config) -> None:
    command = [sys.executable, "-m", "sim.product", "seeds", "--workload", "recipes", "--count", "2", "--jobs", "2"]
    ended = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, check=False)
    assert (ended.returncode, "2 seeds, 0 failed" in ended.stdout) == (0, True), ended.stdout + ended.stderr
