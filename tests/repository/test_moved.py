"""The modules of released versions can be imported by the names that they had."""

from importlib import import_module

import pytest

from quorumcache.moved import MOVED
from sim.product import moved as product


@pytest.mark.parametrize("name", MOVED)
def test_an_earlier_name_is_the_same_module(name: str) -> None:
    assert import_module(f"quorumcache.{name}") is import_module(f"quorumcache.{MOVED[name]}")


@pytest.mark.parametrize("name", product.MOVED)
def test_an_earlier_name_in_the_simulator_is_the_same_module(name: str) -> None:
    assert import_module(f"sim.product.{name}") is import_module(f"sim.product.{product.MOVED[name]}")


def test_a_module_of_a_moved_package_is_not_loaded_twice() -> None:
    assert import_module("quorumcache.client.runtime.engine") is import_module("quorumcache.driver.runtime.engine")


def test_a_name_that_never_existed_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module("quorumcache.client.runtime.nothing")


def test_key_files_are_read_from_their_earlier_module() -> None:
    earlier, present = map(import_module, ("quorumcache.wire.keys", "quorumcache.files.key_files"))
    assert earlier.read_key_file is present.read_key_file
