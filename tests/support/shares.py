"""`--share 3/12` runs only the third of twelve shares of the thorough tests. All shares together have each test.

Each share has at least one case of each test function, unless that is in tests/sim or has the mark `one_share`.
"""

from __future__ import annotations

import argparse
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from zlib import crc32

import pytest


def _share(text: str) -> tuple[int, int]:
    if not (found := re.fullmatch(r"(\d+)/(\d+)", text)) or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError("name a share such as 3/12")
    return int(found[1]), int(found[2])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share", type=_share, metavar="3/12", help="run only this share of the thorough tests")


def share_of(items: Sequence[pytest.Item], number: int, count: int) -> list[pytest.Item]:
    """Return the tests of one of `count` shares. The cases of a function are dealt out in turn."""
    functions, chosen = defaultdict(list), set()
    for item in items:
        if item.get_closest_marker("slow"):
            chosen.add(item.nodeid)  # The option -m decides.
        else:
            functions[item.nodeid.partition("[")[0]].append(item)
    for name, cases in functions.items():
        turns = enumerate(cases, crc32(name.encode()))
        own = [case for turn, case in turns if turn % count == number - 1 or not case.get_closest_marker("thorough")]
        may_wait = name.startswith("tests/sim/") or cases[0].get_closest_marker("one_share")
        if not own and not may_wait:
            own = [cases[number % len(cases)]]
        chosen.update(case.nodeid for case in own)
    return [item for item in items if item.nodeid in chosen]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if share := config.getoption("share"):
        items[:] = share_of(items, *share)


@pytest.fixture
def assert_found(request: pytest.FixtureRequest) -> Callable[[Callable[[bool], str]], None]:
    """Return a function that runs `search(only_listed)`, which returns what it has not found, or an empty string.

    A share tries only the listed seeds. Any change of timing can outdate these, so a miss then only skips the test.
    """
    only_listed = request.config.getoption("share") is not None

    def run(search: Callable[[bool], str]) -> None:
        missing = search(only_listed)
        if missing and only_listed:
            pytest.skip("outdated seed: make test-nightly searches further, and make likely-seeds renews it")
        assert not missing, f"no seed reaches {missing}: see docs/internals/mutants.md"

    return run
