"""An operator sees each key that a revocation would set back or drop, and chooses."""

import csv
import re
import shlex
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import pytest

from quorumcache.cli.exit_codes import EXIT_MISUSE, EXIT_OTHER
from quorumcache.core.client.outcome import Found
from quorumcache.core.config import amend
from quorumcache.core.model import PUT, SALT_BYTES, slot_of
from quorumcache.errors import Misuse
from quorumcache.ops.paged_values import plain_page_slots
from quorumcache.ops.plan_file import Row, create_plan, read_plan
from tests.cli.test_revocation import SPACES, Leak, fill, values
from tests.support.backups import run_beside
from tests.support.changing_cluster import live

LARGE = b"l" * 1_100_000


@pytest.fixture
async def leak(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Leak]:
    """The key of alice has changed `k` and the stock since a backup, has made `late`, and was rotated."""
    async with live(tmp_path, namespaces=SPACES, is_new=True, op_time_us=20_000_000) as cluster:
        leak = Leak(cluster, tmp_path / "c")
        monkeypatch.chdir(leak.place)
        async with leak.client("alice") as alice, leak.client("bob") as bob:
            await fill(alice, "k")
            await bob.within("exact").incr("stock", 40)
            await run_beside("backup", "monday.backup", "--cluster", leak.place)
            await bob.within("exact").incr("stock", -15)
            await bob.counter("k").add(100)
            await alice.within("exact").incr("stock", -1)
            for name in ("default", "exact", "fast"):
                await alice.within(name).set("k", b"later")
            await alice.map_("k-map").set("a", b"later")
            await alice.counter("k").add(2)
            await alice.siblings("k", merge=max).update(lambda _: b"later")
            for name in ("default", "exact"):
                await alice.within(name).set("late", LARGE)
        await leak.change(amend.set_limits, "bob", {"keys_max": 1000})
        await leak.change(amend.rotate_key, "alice", leak.new.public)
        yield leak


def edit(choices: Mapping[str, str], default: str = "", without: str = "") -> list[dict[str, str]]:
    with open("plan.csv", encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    with open("plan.csv", "w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        for row in rows:
            if row["key"] != without:
                writer.writerow(row | {"choice": choices.get(row["key"].strip('"'), default or row["choice"])})
    return rows


async def make_plan(leak: Leak) -> list[str]:
    """Return the words of the next command."""
    text = await leak.admin(
        "keep-data", "alice.2", "--backup", "monday.backup", "--plan", "plan.csv", "--writers-stopped"
    )
    return shlex.split(re.findall(r"Next: quorumcache (.*)", text)[0])


@pytest.mark.parametrize(
    ("choice", "left"),
    [
        ("keep", [b"later"] * 3 + [{"a": b"later"}, 107, [b"later"]]),
        ("backup", [b"good"] * 3 + [{"a": b"good"}, 105, [b"good"]]),
        ("drop", [None] * 3 + [{}, 100, []]),
    ],
)
async def test_each_key_gets_its_choice(leak: Leak, choice: str, left: list[object]) -> None:
    command = await make_plan(leak)
    rows = edit({"stock": "keep", "late": "drop" if choice == "backup" else choice}, choice)
    shown = {(row["namespace"], row["key"]): (row["choice"], row["now"], row["backup"]) for row in rows}
    assert len(shown) == 9
    assert shown['"exact"', '"stock"'] == ("backup", '"24"', '"40"')
    assert shown['"counter"', '"k"'] == ("backup", '"107"', '"105"')
    assert shown['"default"', '"late"'][::2] == ("drop", "")
    for _ in range(2):
        assert "left alone" not in await run_beside(*command)
    await leak.change(amend.revoke_writer, "alice.2")
    async with leak.client("bob") as bob:
        assert await values(bob, "k") == left
        assert await bob.within("exact").get("stock") == b"24"
        for name in ("default", "exact"):
            assert await bob.within(name).get("late") == (LARGE if choice == "keep" else None)


async def test_a_key_that_has_changed_or_has_no_row_is_left_alone_and_named(leak: Leak) -> None:
    command = await make_plan(leak)
    edit({}, without='"k-map"')
    async with leak.client("bob") as bob:
        await bob.within("exact").incr("stock", -4)
        await bob.counter("k").add(1)
        text = await run_beside(*command, code=EXIT_OTHER)
        assert set(re.findall("left alone: (.*)", text)) == {"'stock' in exact", "'k' in counter", "'k-map' in map"}
        assert await bob.within("exact").get("stock") == b"20"
        assert await values(bob, "k") == [b"good"] * 3 + [{"a": b"later"}, 108, [b"good"]]


async def test_a_read_only_key_makes_a_plan_in_a_closed_namespace(leak: Leak) -> None:
    await make_plan(leak)
    assert '"stock"' in [row["key"] for row in edit({})]


async def test_without_a_plan_the_commands_name_the_keys(leak: Leak) -> None:
    assert "- 'stock' in exact" in await leak.admin("revoke-writer", "alice.2")
    assert "sets others back" in await leak.admin("keep-data", "alice.2", code=EXIT_MISUSE)
    text = await leak.keep("--backup", "monday.backup")
    assert "set back to the backup: 'stock' in exact" in text
    assert re.findall("not trusted: (.*)", text) == ["'late' in default", "'late' in exact"]


async def test_keep_data_counts_a_large_value_as_one_key(leak: Leak) -> None:
    text = await leak.keep("--backup", "monday.backup", "--namespace", "default")
    assert "default: 1 set back to the backup, 1 not trusted\n" in text
    assert "the data of alice.2 in 1 keys" in text


async def test_a_draft_counts_a_large_value_as_one_key_that_goes_with_any_page(leak: Leak) -> None:
    assert "default: 2 of 2\n" in await leak.admin("revoke-writer", "alice.2", "--out", "old.toml")
    async with leak.client("bob") as bob, leak.client("new") as new:
        await bob.set("theirs", LARGE)
        root = await bob._operations.read(slot := slot_of(b"default", b"theirs"))
        assert isinstance(root, Found)
        await new._operations.write(plain_page_slots(slot, root.salted[SALT_BYTES:])[-1], PUT, b"evil", 0)
    text = await leak.admin("revoke-writer", "alice", "--new-key")
    assert re.search(r"default: 1 of 3\s+- 'theirs' in default", text)


KEYS = [b"007", b"1e5", b"=1+1", b"2027-01-05", b' a;b,\t"c"\r\n', b"\xff\\udcff", "键\u202e😀".encode()]
ROWS = [Row("drop", slot_of(b"1e5", key), '"24"', "", "v0") for key in KEYS]


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    with create_plan(tmp_path / "plan.csv") as add:
        for row in ROWS:
            add(row)
    return tmp_path / "plan.csv"


@pytest.mark.parametrize(("delimiter", "encoding"), [(",", "utf-8"), (";", "utf-8-sig"), ("\t", "utf-16")])
def test_any_key_stays_text_and_comes_back_from_a_spreadsheet(plan: Path, delimiter: str, encoding: str) -> None:
    with plan.open(encoding="utf-8-sig", newline="") as file:
        table = list(csv.reader(file))
    assert all(re.fullmatch(r'["a-z].*|', cell) and cell.isprintable() for row in table for cell in row)
    with plan.open("w", encoding=encoding, newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([*([*row[::-1], "note"] for row in table), [""] * 7])
    assert read_plan(plan) == ROWS


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        (b"drop", b"kep", "line 2 has the choice 'kep'"),
        (b"drop", b"backup", "line 2 has the choice backup, but the backup lacks"),
        (b'"""007"""', b"7", "line 2 has a damaged"),
        (b"choice", b"wahl", "lacks the column choice"),
        (b"007", b"\xe4", "save the file as UTF-8"),
        (b'drop,"""1e5""","""007', b'keep,"""1e5""","""1e5', "line 3 has a key that an earlier line has"),
    ],
)
def test_a_wrong_plan_is_refused_with_its_line(plan: Path, old: bytes, new: bytes, words: str) -> None:
    plan.write_bytes(plan.read_bytes().replace(old, new, 1))
    with pytest.raises(Misuse, match=words):
        read_plan(plan)


@pytest.mark.parametrize("above", ["Plan for alice, checked;;\r\n\r\n", "sep=,\r\n", '"sep=,"\r\nPlan\r\n'])
def test_a_plan_may_have_a_title_or_name_its_delimiter(tmp_path: Path, above: str) -> None:
    with create_plan(plan := tmp_path / "plan.csv") as add:
        for row in ROWS:
            add(row)
    plan.write_bytes(above.encode() + plan.read_text(encoding="utf-8-sig").encode())
    assert read_plan(plan) == ROWS


def test_a_plan_with_a_second_column_choice_is_refused(tmp_path: Path) -> None:
    (plan := tmp_path / "plan.csv").write_text("choice,namespace,key,now,backup,check,Choice\n")
    with pytest.raises(Misuse, match="column choice twice"):
        read_plan(plan)
