"""`--sample` runs only a fixed sample of the thorough tests, as CI does.

The sample has each case that runs on a blocking driver or behind an agent, and about a twelfth of the other cases.
Outside tests/sim, it also has the first case of each test function. It has no other test with the mark `nightly`.
"""

from collections.abc import Sequence
from zlib import crc32

import pytest

_ONE_IN = 12
#: Any new method of the client may fail this test.
_ALWAYS = "test_each_public_method_and_option_has_an_action"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", action="store_true", help="run only CI's sample of the thorough tests")


def _has_other_driver(item: pytest.Item) -> bool:
    params = item.callspec.params if hasattr(item, "callspec") else {}
    return params.get("_driver", "loop") != "loop" or params.get("route") == "agent"


def _is_sampled(item: pytest.Item, *, is_first_case: bool) -> bool:
    if _has_other_driver(item) or item.nodeid.endswith(_ALWAYS):
        return True
    if item.get_closest_marker("nightly"):
        return False
    if not item.get_closest_marker("thorough"):
        return True
    if is_first_case and not item.nodeid.startswith("tests/sim/"):
        return True
    # The name decides, so that a new test moves no other one into the sample.
    return crc32(item.nodeid.encode()) % _ONE_IN == 0


def sample_of(items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Return the tests that CI runs."""
    first_cases: dict[str, pytest.Item] = {}
    sample = []
    for item in items:
        first = first_cases.setdefault(item.nodeid.partition("[")[0], item)
        if _is_sampled(item, is_first_case=item is first):
            sample.append(item)
    return sample


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("sample"):
        items[:] = sample_of(items)
