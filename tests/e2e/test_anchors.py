"""Real nodes and `admin fetch` refuse cluster files of no true history, and hinder no step of a correct operator."""

import itertools
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from quorumcache.core.config import (
    SignedConfiguration,
    amend,
    parse_toml,
    to_toml,
)
from quorumcache.files.sealrecord import SealRecord
from quorumcache.files.signing import read_draft
from quorumcache.files.spares import read_plan
from quorumcache.wire.keys import SigningKey
from tests.support.parties import (
    NAMES,
    address,
    believes,
    change,
    change_while_stopped,
    found,
    full_stop,
    init,
    machine,
    new_key,
    new_party,
    node,
    nodes,
    ok,
    own_change,
    refusal,
    run,
    running,
    signed_by,
    signed_draft,
    start_epoch,
    starts_with,
    takeover,
    with_daves_signature,
)

pytestmark = pytest.mark.thorough


def replace_admin(own: Path, *, runs: bool = False) -> None:
    """Replace the key keys/admin.key by new.key."""
    old = re.findall(r'admins = \[\s*"(\w+)"', (own / "cluster.toml").read_text())[0]
    new = new_key(own, "new.key", "admin")
    own_change(own, "replace-admin", old, new, keys=("keys/admin.key", "new.key"), runs=runs)


def withdrawn_draft(root: Path) -> str:
    """Return a draft that Alice and Bob signed, that Carol and Dave withdrew, and that Dave then completed."""
    draft = signed_draft(root, "set-readers", "default=anyone", signers=NAMES[:2]).rename(root / "withdrawn.toml")
    for name in NAMES[2:]:
        ok(root / name, "admin", "withdraw", draft, "--key", f"keys/admin-{name}.key")
        for file, other in itertools.product((root / name).glob("withdrawn-*.txt"), NAMES[:2]):
            shutil.copy(file, root / other)
    return with_daves_signature(root, draft)


# --- files that do not count ---


@pytest.mark.attack
def test_a_node_refuses_a_file_that_one_party_signed_alone(tmp_path: Path) -> None:
    """A node that has run needs only its key and record for that."""
    found(tmp_path)
    place = machine(tmp_path / "alice", "alice")
    assert start_epoch(place, "alice") == 1
    assert starts_with(place, "alice", takeover(tmp_path)) == 0


def test_fetch_replaces_a_refused_file_and_a_forged_link(tmp_path: Path) -> None:
    found(tmp_path)
    first = (tmp_path / "cluster.toml").read_text()
    with running(tmp_path):
        ok(tmp_path / "carol", "admin", "fetch", "--timeout", 2)
        for name in ("carol", "dave"):
            (tmp_path / name / "cluster.toml").write_text(takeover(tmp_path))
        ok(tmp_path / "carol", "admin", "fetch", "--timeout", 2)
        assert (tmp_path / "carol/cluster.toml").read_text() == first
        assert "Copy it from any party" in refusal(tmp_path / "dave", "admin", "fetch")  # His anchor is unsigned.
        (tmp_path / "dave/cluster.toml").write_text(first)
        signed_draft(tmp_path, "add-namespace", "prices")
        ok(tmp_path / "alice", "admin", "apply", "--no-wait")
        (tmp_path / "dave/cluster.trusted").unlink()
        assert "cluster.trusted is new" in ok(tmp_path / "dave", "admin", "fetch", "--timeout", 2)
        (tmp_path / "carol/cluster-epoch-1.toml").write_text(takeover(tmp_path))
        for name in NAMES:
            (tmp_path / name / "cluster.toml").write_text(takeover(tmp_path))
            ok(tmp_path / name, "admin", "fetch", "--timeout", 2)
            assert "prices" in (tmp_path / name / "cluster.toml").read_text()
    assert (tmp_path / "carol/cluster-epoch-1.toml").read_text() == first


@pytest.mark.nightly
def test_fetch_pins_a_full_stop_only_once_the_nodes_run_it(tmp_path: Path) -> None:
    found(tmp_path)
    places = {name: machine(tmp_path / name, name) for name in NAMES[:3]}
    full_stop(tmp_path, 7)
    alice = tmp_path / "alice"
    with nodes(places):
        assert "the anchor stays at epoch 1" in ok(alice, "admin", "fetch", "--timeout", 2)
    for place in places.values():
        shutil.copy(alice / "cluster.toml", place)
    with nodes(places):
        ok(alice, "admin", "fetch", "--timeout", 2)
    assert "cluster.trusted has epoch 2" in ok(alice, "admin", "trust")


@pytest.mark.nightly
def test_a_node_refuses_a_file_of_its_former_administrator(tmp_path: Path) -> None:
    """After an administrator's key was replaced, a file that only this key signed starts no node."""
    own = init(tmp_path, count=1)
    shutil.copytree(own, former := tmp_path / "former")
    place = machine(own, "n0")
    assert start_epoch(place, "n0") == 1
    replace_admin(own)
    shutil.copy(own / "cluster.toml", place)
    assert start_epoch(place, "n0") == 2
    own_change(former, "set-readers", "default=anyone")
    shutil.copy(former / "cluster.toml", place)
    assert start_epoch(place, "n0") == 0


@pytest.mark.nightly
def test_signatures_on_top_of_a_mailed_file_count_for_nobody(tmp_path: Path) -> None:
    """Alice and Bob sign a harmless draft with --cluster naming Dave's file. Carol, who was careful, stays safe."""
    found(tmp_path)
    place = machine(tmp_path / "carol", "carol")
    assert start_epoch(place, "carol") == 1
    first = read_draft(tmp_path / "cluster.toml").configuration
    keys = [SigningKey.generate() for _ in range(5)]
    admins = (*first.admins, *(key.public for key in keys))
    made_up = amend.successor_of(first, admins=admins, admins_needed=5)
    (mail := tmp_path / "mail").mkdir()
    (mail / "cluster.toml").write_text(to_toml(signed_by(made_up, *keys)))
    ok(mail, "admin", "add-namespace", "prices")
    for name in NAMES[:2]:
        run(tmp_path / name, "admin", "sign", "--cluster", mail, "--key", f"keys/admin-{name}.key")
    draft = parse_toml(with_daves_signature(tmp_path, mail / "next.toml"))
    text = to_toml(replace(draft, signatures=draft.signatures + signed_by(draft.configuration, *keys).signatures))
    assert (believes(tmp_path / "carol", text), starts_with(place, "carol", text)) == (False, 0)


@pytest.mark.nightly
def test_a_withdrawn_draft_does_no_harm_once_another_was_applied(tmp_path: Path) -> None:
    """A second successor of the first epoch is refused by those who know the true one."""
    found(tmp_path)
    text = withdrawn_draft(tmp_path)
    with running(tmp_path):
        change(tmp_path, "add-namespace", "prices")
    place = machine(tmp_path / "carol", "carol")
    assert (believes(tmp_path / "carol", text), starts_with(place, "carol", text)) == (False, 0)


@pytest.mark.nightly
def test_a_plan_that_was_taken_back_does_not_bring_a_party_back(tmp_path: Path) -> None:
    """Dave has kept a plan of spares. After he was voted out, none of its later epochs counts."""
    found(tmp_path)
    plan = tmp_path / "spares.json"
    spares = [f"{new_key(tmp_path, f'spare{at}.key', 'node')}@{address()}" for at in range(2)]
    for name, named in zip(NAMES[:3], (spares, [], []), strict=True):
        ok(tmp_path / name, "admin", "sign-spares", *named, "--plan", plan, "--key", f"keys/admin-{name}.key")
    kept = read_plan(plan)
    plan.unlink()
    for name in NAMES[:3]:
        ok(tmp_path / name, "admin", "withdraw", kept.plan.digest.hex(), "--deleted", "--key", f"keys/admin-{name}.key")
    with running(tmp_path):
        change(tmp_path, "add-party", new_party(tmp_path, "erin"), "--replace", "dave")
    third = kept.plan.successors[kept.plan.successors[kept.plan.first]["alice"]]["bob"]
    text = to_toml(SignedConfiguration(third, kept.signatures_of(third.digest)))
    place = machine(tmp_path / "carol", "carol")
    assert (believes(tmp_path / "carol", text), starts_with(place, "carol", text)) == (False, 0)


@pytest.mark.nightly
def test_an_old_true_file_does_not_take_a_node_behind_a_full_stop(tmp_path: Path) -> None:
    """A party's node that has run without Dave does not run with him again when it gets the first file."""
    found(tmp_path)
    place = machine(tmp_path / "carol", "carol")
    assert start_epoch(place, "carol") == 1
    full_stop(tmp_path, 7)
    assert starts_with(place, "carol", (tmp_path / "alice/cluster.toml").read_text()) == 2
    change_while_stopped(tmp_path, "add-party", new_party(tmp_path, "erin"), "--replace", "dave")
    assert start_epoch(place, "carol") == 3
    assert starts_with(place, "carol", (tmp_path / "cluster.toml").read_text()) == 0


@pytest.mark.nightly
def test_fetch_does_not_pin_a_draft_that_was_never_applied(tmp_path: Path) -> None:
    """A party that has installed a second successor of its anchor gets the true one from the nodes."""
    found(tmp_path)
    shutil.copytree(tmp_path / "carol", away := tmp_path / "elsewhere" / "carol")
    (away / "cluster.toml").write_text(withdrawn_draft(tmp_path))
    with running(tmp_path):
        change(tmp_path, "add-namespace", "prices")
        run(away, "admin", "fetch", "--timeout", 2)
    assert "prices" in ok(away, "admin", "show")


# --- steps of correct operators ---


@pytest.mark.nightly
def test_fetch_deletes_the_draft_that_was_applied(tmp_path: Path) -> None:
    """A party that has signed a change and fetched the result can draft the next one."""
    found(tmp_path)
    with running(tmp_path):
        shutil.copy(signed_draft(tmp_path, "add-namespace", "prices"), tmp_path / "bob")
        ok(tmp_path / "bob", "admin", "apply", "--no-wait")
        ok(tmp_path / "alice", "admin", "fetch", "--timeout", 2)
    assert not (tmp_path / "alice/next.toml").exists()


def test_a_node_starts_with_a_file_that_is_five_epochs_ahead(tmp_path: Path) -> None:
    """A node that was away gets only the latest file from a deployment tool, and starts without any other node."""
    own = init(tmp_path, count=1)
    place = machine(own, "n0")
    assert start_epoch(place, "n0") == 1
    own_change(own, "accept-loss")
    for name in "abcd":
        own_change(own, "add-namespace", name)
    shutil.copy(own / "cluster.toml", place)
    assert start_epoch(place, "n0") == 6


def test_a_full_stop_can_be_made_and_undone(tmp_path: Path) -> None:
    """A node starts with a draft that needs a full stop, and with the former file if its owner goes back."""
    own = init(tmp_path, count=1)
    first = (own / "cluster.toml").read_text()
    assert start_epoch(own, "n0") == 1
    (own / "edited.toml").write_text(re.sub(r"shards = \d+", "shards = 7", first))
    own_change(own, "draft", "edited.toml")
    assert start_epoch(own, "n0") == 2
    (own / "cluster.toml").write_text(first)
    assert start_epoch(own, "n0") == 1


@pytest.mark.nightly
def test_a_node_restarts_with_its_own_epoch_beside_an_old_anchor(tmp_path: Path) -> None:
    """The node's machine got all files at the founding, and later only the present cluster file."""
    found(tmp_path)
    place = machine(tmp_path / "carol", "carol")
    for file in (tmp_path / "carol").glob("cluster.*"):
        shutil.copy(file, place)
    erin = new_party(tmp_path, "erin")
    shutil.copy(tmp_path / "cluster.toml", erin.parent)
    with nodes({"alice": tmp_path / "alice", "bob": tmp_path / "bob", "carol": place}):
        change(tmp_path, "add-party", erin, "--replace", "dave")
        ok(erin.parent, "admin", "fetch", "--timeout", 2)
        change(tmp_path, "add-namespace", "prices", signers=("alice", "bob", "erin"))
    assert starts_with(place, "carol", (tmp_path / "alice/cluster.toml").read_text()) == 3


@pytest.mark.nightly
def test_a_founder_starts_its_node_for_the_first_time_after_a_change(tmp_path: Path) -> None:
    """Dave has fetched a change before his node ever ran. He starts it with the first file, as the error says."""
    found(tmp_path)
    with running(tmp_path):
        change(tmp_path, "add-namespace", "prices")
        ok(tmp_path / "dave", "admin", "fetch", "--timeout", 2)
        assert starts_with(tmp_path / "dave", "dave", (tmp_path / "cluster.toml").read_text())


@pytest.mark.nightly
def test_fetch_keeps_no_unusable_file_of_an_ended_epoch(tmp_path: Path) -> None:
    """If fetch has to begin without a cluster file, each file that it keeps can still check older proofs."""
    found(tmp_path)
    with running(tmp_path):
        change(tmp_path, "add-namespace", "prices")
        (tmp_path / "dave/cluster.toml").write_text("damaged")
        run(tmp_path / "dave", "admin", "fetch", "--timeout", 2)
    for file in (tmp_path / "dave").glob("cluster-epoch-*.toml"):
        ok(tmp_path / "dave", "admin", "show", "--cluster", file)


@pytest.mark.nightly
def test_a_node_from_a_backup_starts_with_the_latest_file(tmp_path: Path) -> None:
    """A party's node has a record from before three changes, and the others run."""
    found(tmp_path)
    place = machine(tmp_path / "dave", "dave")
    assert start_epoch(place, "dave") == 1
    with running(tmp_path):
        for words in (("accept-loss",), ("add-namespace", "a"), ("add-namespace", "b")):
            change(tmp_path, *words)
        assert starts_with(place, "dave", (tmp_path / "alice/cluster.toml").read_text()) == 4


@pytest.mark.nightly
@pytest.mark.parametrize("has_draft", [False, True])
def test_all_nodes_stop_in_the_middle_of_a_change(tmp_path: Path, has_draft: bool) -> None:
    """A node that has sealed its epoch starts alone, with the former file or with the draft."""
    found(tmp_path)
    first = read_draft(tmp_path / "cluster.toml")
    assert start_epoch(tmp_path / "bob", "bob") == 1
    draft = read_draft(signed_draft(tmp_path, "add-namespace", "prices"))
    record = SealRecord(tmp_path / "bob/keys/node-bob.seals", first.configuration.nodes[1].key)
    record.remember(first.configuration, draft)
    assert starts_with(tmp_path / "bob", "bob", to_toml(draft if has_draft else first)) == 1 + has_draft


@pytest.mark.nightly
def test_commands_of_an_earlier_version_leave_the_anchor_behind(tmp_path: Path) -> None:
    """Three changes have updated only the cluster file and the files of ended epochs."""
    found(tmp_path)
    before = {file: file.read_text() for file in (tmp_path / "bob").glob("cluster.trusted")}
    with running(tmp_path):
        for name in "abc":
            change(tmp_path, "add-namespace", name)
    for file, text in before.items():
        file.write_text(text)
    assert believes(tmp_path / "bob", (tmp_path / "alice/cluster.toml").read_text())


@pytest.mark.nightly
def test_parties_make_three_full_stops_without_a_fetch(tmp_path: Path) -> None:
    """Those who have signed each change need nothing but the new cluster file."""
    found(tmp_path)
    for epoch, shards in enumerate((5, 6, 7), 2):
        assert start_epoch(tmp_path / "bob", "bob") == epoch - 1
        full_stop(tmp_path, shards)
    assert start_epoch(tmp_path / "bob", "bob") == 4
    assert believes(tmp_path / "bob", (tmp_path / "alice/cluster.toml").read_text())


@pytest.mark.nightly
def test_a_node_that_once_ran_a_made_up_file_can_go_back(tmp_path: Path) -> None:
    """The record has a made-up epoch from an earlier version. The node names the one file to delete."""
    found(tmp_path)
    bob = tmp_path / "bob"
    assert start_epoch(bob, "bob") == 1
    first = read_draft(tmp_path / "cluster.toml").configuration
    made_up = replace(first, epoch=9, previous=bytes(32), admins=first.admins[3:], admins_needed=1)
    SealRecord(bob / "keys/node-bob.seals", first.nodes[1].key).know(made_up)
    assert start_epoch(bob, "bob") == 0
    (name,) = re.findall(r"\w{64}\.json", (bob / "bob.log").read_text())
    (bob / "keys/node-bob.seals" / name).unlink()
    assert start_epoch(bob, "bob") == 1


@pytest.mark.nightly
def test_a_spare_of_parties_joins_and_restarts_with_its_first_file(tmp_path: Path) -> None:
    """The spare has waited with the first file, which does not name it, and keeps that file."""
    found(tmp_path)
    (place := tmp_path / "spare").joinpath("keys").mkdir(parents=True)
    key = new_key(place, "keys/node-spare.key", "node")
    shutil.copy(tmp_path / "cluster.toml", place)
    with running(tmp_path), node(place, "spare") as spare:
        change(tmp_path, "replace-node", "dave", key, "--address", address())
        assert spare.epoch() == 2
    assert start_epoch(place, "spare") == 2


@pytest.mark.nightly
def test_a_node_that_missed_a_new_administrator_starts_with_the_latest_file(tmp_path: Path) -> None:
    """While other nodes run, a node needs only the latest file, although its signer is new to it."""
    own = init(tmp_path)
    place = machine(own, "n3")
    assert start_epoch(place, "n3") == 1
    with nodes(dict.fromkeys(("n0", "n1", "n2"), own)):
        replace_admin(own, runs=True)
        own_change(own, "add-namespace", "prices", keys=("new.key",), runs=True)
        shutil.copy(own / "cluster.toml", place)
        assert start_epoch(place, "n3") == 3


@pytest.mark.nightly
def test_a_moved_node_starts_with_a_restored_first_file(tmp_path: Path) -> None:
    """A node whose directory was moved, and whose cluster file is from before two changes, goes on."""
    own = init(tmp_path, count=1)
    place = machine(own, "n0")
    with nodes({"n0": place}):
        replace_admin(own, runs=True)
        own_change(own, "add-namespace", "prices", keys=("new.key",), runs=True)
    assert start_epoch(place.rename(tmp_path / "elsewhere"), "n0") == 3


@pytest.mark.nightly
def test_a_new_node_that_waited_with_the_wrong_file_can_join(tmp_path: Path) -> None:
    """A replacement that was first started with the file of another cluster needs no new key."""
    own = init(tmp_path, count=1)
    (place := tmp_path / "new").joinpath("keys").mkdir(parents=True)
    public = new_key(place, "keys/node-n0.key", "node")
    shutil.copy(init(tmp_path, "staging", count=1) / "cluster.toml", place)
    with node(place, "n0") as waiting:
        assert waiting.logs("waiting for an epoch")
    own_change(own, "replace-node", "n0", public, "--address", address())
    shutil.copy(own / "cluster.toml", place)
    assert start_epoch(place, "n0") == 2


@pytest.mark.nightly
def test_a_single_owner_can_found_a_cluster_again_in_one_directory(tmp_path: Path) -> None:
    """After a change, deleting the keys and the cluster file is enough for another init."""
    own = init(tmp_path, count=1)
    with nodes({"n0": own}):
        own_change(own, "add-namespace", "prices", runs=True)
        ok(own, "admin", "fetch")
    shutil.rmtree(own / "keys")
    (own / "cluster.toml").unlink()
    assert "epoch 1," in ok(init(tmp_path, count=1), "admin", "show")


@pytest.mark.nightly
def test_a_party_restores_an_older_cluster_file(tmp_path: Path) -> None:
    """If a deployment tool puts the first file back, commands work, and admin fetch updates it."""
    found(tmp_path)
    alice = tmp_path / "alice"
    with nodes({name: tmp_path / name for name in NAMES[:3]}):
        signed_draft(tmp_path, "add-namespace", "prices")
        ok(alice, "admin", "apply", "--no-wait")
        shutil.copy(tmp_path / "cluster.toml", alice)
        ok(alice, "admin", "show")
        ok(alice, "admin", "fetch", "--timeout", 2)
    assert "prices" in (alice / "cluster.toml").read_text()
    assert "epoch 1," in ok(alice, "admin", "show", "--cluster", "cluster-epoch-1.toml")


@pytest.mark.nightly
def test_founders_can_sign_a_corrected_draft(tmp_path: Path) -> None:
    """Before any node has run, the parties can agree on another first configuration."""
    found(tmp_path)
    draft = tmp_path / "founding.toml"
    draft.write_text(f'{draft.read_text()}\n[[namespaces]]\nname = "prices"\nreaders = ["*"]\n')
    for name in NAMES:
        ok(tmp_path / name, "party", "sign", draft)
    (tmp_path / "alice/cluster.toml").unlink()
    ok(tmp_path / "alice", "party", "finish", *(tmp_path / name / f"{name}.signed" for name in NAMES))
    assert start_epoch(tmp_path / "alice", "alice") == 1
