"""Fails tests whose lying node told no lie, because they prove nothing about liars.

A cluster that a test opens is judged by itself. The clusters of fixtures are judged together for each file, because
single tests, such as those of bad arguments, send nothing to lie about.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import pytest

from quorumcache.testing import local
from quorumcache.testing.pytest_plugin import warn_if_no_lie

#: Fixtures are not judged if fewer tests of their file ran, as after a selection by name.
TESTS_MIN: Final = 10


class Liars:
    """The lies of the clusters of one test file."""

    def __init__(self) -> None:
        self.tests_count = 0
        self.is_in_test = False
        self.in_fixtures: Counter[tuple[int, str]] = Counter()

    def take(self, node: int, behaviour: str, told: int) -> None:
        if self.is_in_test:
            warn_if_no_lie(node, behaviour, told)
        else:
            self.in_fixtures[node, behaviour] += told


_LIARS: Final = pytest.StashKey[Liars]()


@pytest.fixture(autouse=True, scope="module")
def _judge_liars(request: pytest.FixtureRequest) -> Iterator[None]:
    liars = request.config.stash[_LIARS] = Liars()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local, "LIAR_JUDGES", [liars.take])
        yield
    # Workers may share a file. The result must not depend on which part this one got.
    if liars.tests_count >= max(TESTS_MIN, sum(item.path == request.path for item in request.session.items)):
        for (node, behaviour), told in liars.in_fixtures.items():
            warn_if_no_lie(node, behaviour, told)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Iterator[None]:
    liars = pyfuncitem.config.stash[_LIARS]
    liars.tests_count, liars.is_in_test = liars.tests_count + 1, True
    try:
        return (yield)
    finally:
        liars.is_in_test = False
