"""Parties change their keys, leave, sign at the same time, and withdraw. No node runs here."""

import re
import shutil
import textwrap
from pathlib import Path

import pytest

from quorumcache.core.config import (
    amend,
    parse_toml,
)
from quorumcache.core.config.parties import owners_in, parties_in
from quorumcache.files.party import read_party
from quorumcache.files.signing import read_draft
from tests.support.parties import (
    NAMES,
    change_while_stopped,
    found,
    init,
    new_key,
    new_party,
    ok,
    own_change,
    refusal,
    run,
    signed_draft,
)


def status_of(directory: Path, name: str) -> str:
    """Return the status of a writer, as admin show prints it."""
    return re.findall(rf"writer +{re.escape(name)} +\w+ +(\S+)", ok(directory, "admin", "show"))[0]


def test_the_keys_of_a_party_leave_with_it(tmp_path: Path) -> None:
    """When Dave is voted out, dave.shop and dave.reports lose their rights, and davey and alice.shop keep theirs."""
    found(tmp_path)
    for name in ("dave.shop", "davey", "alice.shop"):
        change_while_stopped(tmp_path, "add-writer", name, new_key(tmp_path, f"{name}.key"))
    change_while_stopped(tmp_path, "add-reader", "dave.reports", new_key(tmp_path, "reports.key"))
    change_while_stopped(tmp_path, "add-party", new_party(tmp_path, "erin"), "--replace", "dave")
    statuses = [status_of(tmp_path / "alice", name) for name in ("dave.shop", "dave.reports", "davey", "alice.shop")]
    assert statuses == ["retired", "retired", "active", "active"]


def test_a_draft_lists_the_keys_that_stay_and_can_retire_them(tmp_path: Path) -> None:
    found(tmp_path)
    alice = tmp_path / "alice"
    key = new_key(tmp_path, "second.key")
    assert "dave-2 belongs to no party" in ok(alice, "admin", "add-writer", "dave-2", key)
    change_while_stopped(tmp_path, "add-writer", "dave-2", key)
    change_while_stopped(tmp_path, "add-writer", "alice.x", new_key(tmp_path, "third.key"))
    words = ("add-party", new_party(tmp_path, "erin"), "--replace", "dave")
    shown = ok(alice, "admin", *words, "--out", tmp_path / "first.toml")
    assert "these keys stay: dave-2 (of no party), alice.x (of alice)." in shown
    assert "is not one of" in refusal(alice, "admin", *words, "--retire", "dave-3")
    change_while_stopped(tmp_path, *words, "--retire", "dave-2", "--retire", "dave", "--retire", "dave-2")
    assert [status_of(alice, name) for name in ("dave", "dave-2", "alice.x")] == ["retired", "retired", "active"]


def test_a_key_belongs_to_the_party_with_the_longest_name(tmp_path: Path) -> None:
    found(tmp_path)
    change_while_stopped(tmp_path, "add-party", new_party(tmp_path, "dave.inc"), signers=NAMES)
    change_while_stopped(tmp_path, "add-writer", "dave.inc.shop", new_key(tmp_path, "shop.key"), signers=NAMES)
    ok(tmp_path / "alice", "admin", "remove-party", "dave")
    owners = owners_in(read_draft(tmp_path / "alice/next.toml").configuration)
    assert {name for name in owners if name.startswith("dave")} == {"dave.inc", "dave.inc.shop"}


@pytest.mark.parametrize(("has_admin_key", "status"), [(False, "retired"), (True, "retired"), (False, "revoked")])
def test_a_party_gets_new_keys_under_its_own_name(tmp_path: Path, has_admin_key: bool, status: str) -> None:
    found(tmp_path, '\n[[namespaces]]\nname = "bids"\nwriters = ["dave"]\nreaders = ["*"]\n')
    alice = tmp_path / "alice"
    change_while_stopped(tmp_path, "set-limits", "dave", "keys_max=7")
    change_while_stopped(tmp_path, "add-writer", "dave.shop", new_key(tmp_path, "shop.key"))
    if status == "revoked":
        change_while_stopped(tmp_path, "revoke-writer", "dave")
    assert "has these keys" in refusal(alice, "admin", "add-party", tmp_path / "dave/dave.party", "--replace", "dave")
    (keys := tmp_path / "new/dave/keys").mkdir(parents=True)
    if has_admin_key:
        shutil.copy(tmp_path / "dave/keys/admin-dave.key", keys)
    file = new_party(tmp_path / "new", "dave")
    assert "add --replace dave" in refusal(alice, "admin", "add-party", file)
    assert "these keys stay: dave.shop (of dave)" in ok(alice, "admin", "add-party", file, "--replace", "dave")
    change_while_stopped(tmp_path, "add-party", file, "--replace", "dave")
    config = read_draft(alice / "cluster.toml").configuration
    assert parties_in(config)["dave"] == (dave := read_party(file))
    assert (len(config.admins), config.admins_needed, config.limits_of(dave.writer, b"bids").keys_max) == (4, 3, 7)
    assert [x.name for x in config.writers if config.may_write(x.key, b"bids")] == ["dave"]
    assert [x.status for x in amend.earlier_keys(config, "dave")] == [status]


def test_a_rotation_can_keep_the_old_key(tmp_path: Path) -> None:
    """Until the old key is retired, both keys have the writer's rights and limits."""
    own = init(tmp_path)
    own_change(own, "set-writers", "sets=default")
    own_change(own, "set-limits", "default", "keys_max=7")
    own_change(own, "rotate-key", "default", new_key(own, "new.key"), "--keep-old")
    config = parse_toml((own / "cluster.toml").read_text()).configuration
    assert [x.limits.keys_max for x in config.writers if config.may_write(x.key, b"sets")] == [7, 7]


def test_signatures_of_copies_add_up_unless_they_were_withdrawn(tmp_path: Path) -> None:
    found(tmp_path)
    draft = signed_draft(tmp_path, "add-namespace", "prices", signers=("alice",))
    alice = draft.parent
    for name in ("bob", "carol"):
        shutil.copy(draft, tmp_path / name)
        ok(tmp_path / name, "admin", "sign", "--key", f"keys/admin-{name}.key")
    shutil.copy(tmp_path / "bob/next.toml", alice / "next (1).toml")
    carols = (tmp_path / "carol/next.toml").read_text()
    (alice / "carol.toml").write_text(carols.replace('"prices"', '"other"'))
    assert "1 more needed" in ok(alice, "admin", "show")
    (alice / "carol.toml").write_text(carols)
    assert "all that are needed" in ok(alice, "admin", "show")
    ok(tmp_path / "carol", "admin", "withdraw", "--deleted", "--key", "keys/admin-carol.key")
    shutil.copy(*(tmp_path / "carol").glob("withdrawn-*"), alice)
    assert "1 more needed" in ok(alice, "admin", "show")


def test_only_a_withdrawal_that_does_not_end_the_draft_is_warned_of(tmp_path: Path) -> None:
    found(tmp_path)
    draft = signed_draft(tmp_path, "add-namespace", "prices", signers=NAMES[:2])
    carols = ("admin", "withdraw", draft, "--key", "keys/admin-carol.key")
    assert "neither completed nor ended" in run(tmp_path / "carol", *carols, answer="n")[1]
    assert not list(tmp_path.glob("carol/withdrawn-*"))
    ok(tmp_path / "carol", *carols)
    shutil.copy(*(tmp_path / "carol").glob("withdrawn-*"), tmp_path / "dave")
    assert "Warning" not in ok(tmp_path / "dave", "admin", "withdraw", draft, "--key", "keys/admin-dave.key")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_withdrawal_survives_the_text_of_a_mail(tmp_path: Path, encoding: str) -> None:
    found(tmp_path)
    draft = signed_draft(tmp_path, "add-namespace", "prices", signers=("alice",))
    mails = []
    for name in ("bob", "carol"):
        ok(tmp_path / name, "admin", "withdraw", draft, "--key", f"keys/admin-{name}.key")
        (file,) = (tmp_path / name).glob("withdrawn-*")
        lines = [f"> {part}\r\n" for line in file.read_text().splitlines() for part in textwrap.wrap(line, 60)]
        mails.append(f"Hello,\n{'An earlier mail. ' * 300}\n{''.join(lines)}\nZoë\n")
        draft.with_name(file.name).write_text(mails[-1], encoding)
    ok(draft.parent, "admin", "add-namespace", "orders")
    for text, why in (("".join(mails), "2 withdrawals"), (mails[0].replace("after", "draft"), "is damaged")):
        draft.with_name("withdrawn-more.txt").write_text(text, encoding)
        assert why in refusal(draft.parent, "admin", "show")


@pytest.mark.parametrize(
    "gone", [["keys/admin-erin.key"], ["keys/admin-erin.key", "erin.party"], ["keys/node-erin.key"]]
)
def test_a_repeated_party_new_replaces_no_key_that_was_put_away(tmp_path: Path, gone: list[str]) -> None:
    erin = new_party(tmp_path, "erin").parent
    for name in gone:
        (erin / name).unlink()
    assert "Put the key back" in refusal(erin, "party", "new", "erin", "--address", "erin.invalid:7411")
    assert not any((erin / name).exists() for name in gone)


def test_the_guard_of_a_rotated_name_knows_a_kept_key(tmp_path: Path) -> None:
    own = init(tmp_path)
    own_change(own, "rotate-key", "default", new_key(own, "new.key"), "--keep-old")
    assert "revoke-writer default.kept-1" in refusal(own, "admin", "revoke-writer", "default")


def test_drafts_warn_until_a_kept_key_is_retired(tmp_path: Path) -> None:
    own = init(tmp_path)
    own_change(own, "rotate-key", "default", new_key(own, "new.key"), "--keep-old")
    warning = "default.kept-1 counts as an earlier key of default"
    assert warning in ok(own, "admin", "retire-writer", "default", "--out", "other.toml")
    assert warning not in ok(own, "admin", "retire-writer", "default.kept-1")


def test_an_active_writer_with_a_number_is_no_earlier_key(tmp_path: Path) -> None:
    config = parse_toml((init(tmp_path) / "cluster.toml").read_text()).configuration
    config = amend.add_writer(config, "default.1", bytes(range(32)))
    assert (amend.earlier_keys(config, "default"), amend.kept_keys(config)) == ([], {})


def test_a_mailed_draft_brings_no_withdrawn_signature_back(tmp_path: Path) -> None:
    found(tmp_path)
    draft = signed_draft(tmp_path, "add-namespace", "prices")
    mailed = draft.read_text()
    ok(draft.parent, "admin", "withdraw", "--deleted", "--key", "keys/admin-alice.key")
    draft.write_text(mailed)
    assert "1 more needed" in ok(draft.parent, "admin", "show")
    assert "withdrawn by alice" in refusal(draft.parent, "admin", "apply", "--timeout", 1)


def test_a_damaged_copy_is_named_while_signatures_are_missing(tmp_path: Path) -> None:
    found(tmp_path)
    draft = signed_draft(tmp_path, "add-namespace", "prices", signers=NAMES[:2])
    draft.with_name("carol.toml").write_text(draft.read_text().replace(" = ", " =\N{NO-BREAK SPACE}", 1))
    for text in (ok(draft.parent, "admin", "show"), refusal(draft.parent, "admin", "apply")):
        assert re.search(r"not counted: carol\.toml: .*no-break space", text)
