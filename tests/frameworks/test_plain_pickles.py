"""Plain data of other writers loads within bounds, and runs no code."""

import os
import pickle
import random
from contextlib import suppress
from functools import reduce
from pathlib import Path
from typing import Any

import pytest

from quorumcache.frameworks.plain_pickles import STEPS_MAX, NotPlain, load_plain

SESSION = {"_auth_user_id": "7", "cart": [1, 2.5, None, True, b"x", {"tea"}, ("tea", -(2**63)), frozenset([1])]}


def pickle_that_makes(directory: Path) -> bytes:
    class Maker:
        def __reduce__(self) -> Any:
            return os.mkdir, (str(directory),)

    return pickle.dumps(Maker())


@pytest.mark.parametrize("protocol", [4, 5])
def test_plain_data_loads_also_from_several_frames(protocol: int) -> None:
    value = [SESSION, *({"name": str(number) * 20_000} for number in range(20))]
    assert load_plain(pickle.dumps(value, protocol)) == value


@pytest.mark.parametrize(
    "data",
    [
        pickle.dumps(reduce(lambda inner, _: [inner, inner], range(60), [])),
        pickle.dumps(["x" * 100_000] * 100),
        pickle.dumps({number * (2**61 - 1) for number in range(1000)}),
        b"\x80\x05})" + b"\x85" * (10 * STEPS_MAX) + b"Ns.",
        b"\x80\x05Nr\xff\xff\xff\x7f.",
    ],
    ids=["doubling lists", "repeated text", "equal hashes", "deep tuple as a key", "huge memo"],
)
def test_plain_data_that_would_take_much_time_or_memory_is_refused(data: bytes) -> None:
    with pytest.raises(NotPlain):
        load_plain(data)


def test_no_damaged_pickle_runs_code(tmp_path: Path) -> None:
    draw = random.Random(0)
    for _ in range(2000):
        data = bytearray(pickle_that_makes(tmp_path / "ran"))
        data[draw.randrange(12)] = draw.randrange(256)
        with suppress(Exception):  # Any error is a miss.
            load_plain(bytes(data))
    assert not (tmp_path / "ran").exists()
