"""The modules of released versions can be imported by the names that they had."""

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec

import pytest

from quorumcache.moved import MOVED
from sim import moved as simulator


@pytest.mark.parametrize("name", MOVED)
def test_an_earlier_name_is_the_same_module(name: str) -> None:
    assert import_module(f"quorumcache.{name}") is import_module(f"quorumcache.{MOVED[name]}")


@pytest.mark.parametrize("name", simulator.MOVED)
def test_an_earlier_name_in_the_simulator_is_the_same_module(name: str) -> None:
    assert import_module(f"sim.{name}") is import_module(f"sim.{simulator.MOVED[name]}")


def test_each_way_to_import_a_module_of_the_simulator_works_in_a_fresh_process() -> None:
    program = """
import sim
assert sim.results.run and sim.world.topology.Topology
from sim import settings
from sim.world import clock, nodes
from sim.adversary import takeover
from sim.product.user import threads
import sim.world.record
assert sim.world.record.Op is sim.Op and settings.SimConfig is sim.SimConfig
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_moved_module_still_runs_as_a_command() -> None:
    code = find_spec(name := "sim.search.exact_model").loader.get_code(name)
    assert code.co_filename == import_module(name).__file__


def test_a_module_of_a_moved_package_is_not_loaded_twice() -> None:
    assert import_module("quorumcache.client.runtime.engine") is import_module("quorumcache.driver.runtime.engine")


def test_a_name_that_never_existed_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module("quorumcache.client.runtime.nothing")


def test_key_files_are_read_from_their_earlier_module() -> None:
    earlier, present = map(import_module, ("quorumcache.wire.keys", "quorumcache.files.key_files"))
    assert earlier.read_key_file is present.read_key_file
