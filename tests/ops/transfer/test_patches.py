"""A patch writes the members of a sorted set in an order that suits the cluster's pages."""

import random
import sqlite3
from contextlib import closing

from quorumcache.ops.transfer.patches import Patch
from quorumcache.ops.transfer.values import PAGE_ITEMS


def _refuse_window_functions(action: int, _table: object, name: object, *_: object) -> int:
    is_window = action == sqlite3.SQLITE_FUNCTION and name in ("ntile", "row_number", "rank")
    return sqlite3.SQLITE_DENY if is_window else sqlite3.SQLITE_OK


def test_members_come_in_bands_of_scores_without_the_window_functions_of_sqlite_3_25() -> None:
    count = 6 * PAGE_ITEMS
    scores = random.Random(1).sample(range(count), count)
    members = [(b"%d" % score, b"%06d" % number) for number, score in enumerate(scores)]
    expected = sorted(members, key=lambda member: (int(member[0]) * 3 // count, member[1]))
    with closing(Patch("zset", b"k")) as patch:
        patch._file.set_authorizer(_refuse_window_functions)
        patch.add(members, is_wanted=True)
        for _ in range(2):
            words = [word for page in patch.commands() for command in page for word in command[2:]]
            assert words == [word for member in expected for word in member]
        patch.add(members, is_wanted=False)
        assert list(patch.commands()) == []
