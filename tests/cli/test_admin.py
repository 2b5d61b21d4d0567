"""`quorumcache admin` drafts, shows and signs changes of the configuration without a running cluster (§9)."""

from collections.abc import Callable
from pathlib import Path

import pytest

from quorumcache.cli import exit_codes
from quorumcache.core.config import Configuration, Limits, RightInfo, SignedConfiguration, amend
from quorumcache.core.config.succession import check_link
from quorumcache.files.founding import read_cluster_file
from quorumcache.files.key_files import write_key_file
from quorumcache.files.signing import read_draft, write_draft
from quorumcache.wire.keys import SigningKey, verify
from tests.support.command_line import run

NEW = SigningKey.generate().public.hex()


@pytest.fixture(autouse=True)
def _count_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """No nodes run here, and the default addresses may belong to another cluster."""
    monkeypatch.setattr("quorumcache.cli.admin.drafts.show_losses", lambda *_, **__: False)


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    assert run("init", tmp_path / "c", "--nodes", 5, "--writers", "alice,bob")[0] == exit_codes.EXIT_OK
    return tmp_path / "c"


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("add-writer", "carol", NEW, "--namespaces", "default"), "writer carol"),
        (("retire-writer", "bob"), "its entries stay valid"),
        (("revoke-writer", "bob"), "its entries are dropped"),
        (("rotate-key", "bob", NEW), "bob.1"),
        (("set-quota", "default", "1048576"), "quota_bytes 0 -> 1048576"),
        (("set-limits", "bob", "keys_max=5"), "limits of bob: keys_max none -> 5"),
        (("add-right", "bob", "admin:default/x/", "read:sets"), "bob may now exceed limits (admin) in default/x/"),
        (("set-writers", "default=bob"), "every writer may no longer write, delete in default; still may: bob"),
        (("set-readers", "default=alice+bob"), "no longer read in default; still may: alice, bob"),
        (("add-node", "n9", NEW, "--address", "h:1"), "node n9"),
        (("remove-node", "n4"), "node n4"),
        (("replace-node", "n0", NEW), "leaves"),
    ],
)
def test_each_change_is_drafted_signed_and_shown_and_each_command_can_be_repeated(
    cluster: Path, arguments: tuple[str, ...], says: str
) -> None:
    current = read_cluster_file(cluster)
    for _ in range(2):
        code, output = run("admin", *arguments, "--cluster", cluster)
        assert code == exit_codes.EXIT_OK, output
        assert says in output
        assert "epoch 1 -> 2" in output
        assert "signed by nobody; 1 more needed" in output
    for _ in range(2):
        code, output = run("admin", "sign", "--cluster", cluster, "--key", cluster / "keys" / "admin.key", "--yes")
        assert code == exit_codes.EXIT_OK, output
        assert "all that are needed" in output
        assert "quorumcache admin apply" in output
    check_link(read_draft(cluster / "next.toml"), current.configuration, verify)
    assert read_cluster_file(cluster / "next.toml").configuration.epoch == 2
    code, output = run("admin", "show", "--cluster", cluster)
    assert code == exit_codes.EXIT_OK
    assert says in output
    assert "all that are needed" in output
    # The same change again keeps the draft and its signatures.
    code, output = run("admin", *arguments, "--cluster", cluster)
    assert "all that are needed" in output
    assert read_cluster_file(cluster) == current


def test_a_draft_is_not_overwritten_and_a_key_signs_only_one(cluster: Path, tmp_path: Path) -> None:
    """An administrator's key signs only one of two drafts for the same epoch."""
    key = cluster / "keys" / "admin.key"
    assert run("admin", "revoke-writer", "bob", "--cluster", cluster)[0] == exit_codes.EXIT_OK
    code, output = run("admin", "retire-writer", "bob", "--cluster", cluster)
    assert code == exit_codes.EXIT_MISUSE
    assert "the file has another draft" in output
    other = tmp_path / "other.toml"
    assert run("admin", "retire-writer", "bob", "--cluster", cluster, "--out", other)[0] == exit_codes.EXIT_OK
    assert run("admin", "sign", "--cluster", cluster, "--key", key, "--yes")[0] == exit_codes.EXIT_OK
    code, output = run("admin", "sign", other, "--cluster", cluster, "--key", key, "--yes")
    assert code == exit_codes.EXIT_MISUSE
    assert "already signed another successor" in output
    assert read_draft(other).signatures == ()


def test_a_key_without_a_file_needs_a_directory_for_its_record(
    cluster: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key from `env:NAME` has no directory for its record, so the user must name one.

    Otherwise it could sign two drafts.
    """
    monkeypatch.setenv("ADMIN", (cluster / "keys" / "admin.key").read_text())
    assert run("admin", "revoke-writer", "bob", "--cluster", cluster)[0] == exit_codes.EXIT_OK
    sign = ("admin", "sign", "--cluster", cluster, "--key", "env:ADMIN", "--yes")
    code, output = run(*sign)
    assert code == exit_codes.EXIT_MISUSE
    assert "with --signed" in " ".join(output.split())
    assert run(*sign, "--signed", tmp_path / "notes")[0] == exit_codes.EXIT_OK
    other = tmp_path / "other.toml"
    assert run("admin", "retire-writer", "bob", "--cluster", cluster, "--out", other)[0] == exit_codes.EXIT_OK
    monkeypatch.chdir(tmp_path)
    code, output = run(*sign, other, "--signed", tmp_path / "notes")
    assert code == exit_codes.EXIT_MISUSE
    assert f"--signed {tmp_path / 'notes'}" in " ".join(output.split())


def test_sign_needs_a_confirmation_an_administrators_key_and_a_valid_draft(cluster: Path, tmp_path: Path) -> None:
    """`admin sign` needs a confirmation, an administrator's key and a valid draft."""
    code, output = run("admin", "sign", "--cluster", cluster, "--key", cluster / "keys" / "admin.key")
    assert code == exit_codes.EXIT_MISUSE
    assert "there is no draft" in output
    assert run("admin", "revoke-writer", "bob", "--cluster", cluster)[0] == exit_codes.EXIT_OK
    code, output = run("admin", "sign", "--cluster", cluster, "--key", cluster / "keys" / "admin.key")
    assert code != exit_codes.EXIT_OK
    write_key_file(tmp_path / "x.key", SigningKey.generate(), role="admin")
    code, output = run("admin", "sign", "--cluster", cluster, "--key", tmp_path / "x.key", "--yes")
    assert code == exit_codes.EXIT_MISUSE
    assert "no administrator" in output
    code, output = run("admin", "sign", "--cluster", cluster, "--key", cluster / "keys" / "writer-bob.key", "--yes")
    assert code == exit_codes.EXIT_MISUSE
    draft = cluster / "next.toml"
    draft.write_text(draft.read_text().replace("epoch = 2", "epoch = 3"))
    code, output = run("admin", "sign", "--cluster", cluster, "--key", cluster / "keys" / "admin.key", "--yes")
    assert code == exit_codes.EXIT_MISUSE
    assert "does not follow epoch 1" in output


def test_an_impossible_draft_is_refused_before_signing(tmp_path: Path) -> None:
    """`sign` refuses a draft that `apply` would refuse, because a key can sign only one draft for each epoch."""
    cluster = tmp_path / "c"
    assert run("init", cluster, "--namespaces", "default,locks:exact")[0] == exit_codes.EXIT_OK
    code, output = run("admin", "set-quota", "default", "1048576", "--cluster", cluster)
    assert code == exit_codes.EXIT_OK, output
    assert "apply will refuse" not in output
    (cluster / "next.toml").unlink()
    code, output = run("admin", "add-node", "n9", NEW, "--address", "h:1", "--cluster", cluster)
    assert code == exit_codes.EXIT_OK, output
    assert "apply will refuse" not in output, "adding a node must be possible with an exact namespace too"
    before = read_cluster_file(cluster / "cluster.toml").configuration
    write_draft(cluster / "next.toml", SignedConfiguration(amend.successor_of(before, shards=2 * before.shards)))
    code, output = run("admin", "show", "--cluster", cluster)
    assert code == exit_codes.EXIT_OK, output
    assert "apply will refuse" in output
    assert "every node starts empty" in output
    sign = ("admin", "sign", "--cluster", cluster, "--key", cluster / "keys" / "admin.key", "--yes")
    code, output = run(*sign)
    assert code != exit_codes.EXIT_OK
    assert "Nothing was signed" in output
    assert not list(cluster.glob("keys/*.signed"))
    code, output = run(*sign, "--stopped")
    assert code == exit_codes.EXIT_OK, output
    assert "all that are needed" in output


def test_show_names_the_mode_and_encryption_of_each_namespace(tmp_path: Path) -> None:
    """`admin show` names each namespace's mode and encryption, because mode `primary` promises less."""
    cluster = tmp_path / "c"
    assert run("init", cluster, "--namespaces", "default,sessions", "--primary", "sessions=2")[0] == exit_codes.EXIT_OK
    code, output = run("admin", "show", "--cluster", cluster)
    assert code == exit_codes.EXIT_OK
    assert "register, mode quorum" in output
    assert "register, mode primary, ack 2" in output
    other = tmp_path / "other"
    assert run("init", other, "--namespaces", "a,b", "--encrypt", "a,b", "--hide-keys", "b")[0] == exit_codes.EXIT_OK
    output = run("admin", "show", "--cluster", other)[1]
    assert output.count("encrypted by clients") == 2
    assert output.count("keys hidden") == 1


def test_rights_and_limits_are_given_changed_and_taken_away_by_commands_alone(tmp_path: Path) -> None:
    """Administrators can change all rights and limits with commands, and `show` lists the result."""
    cluster = tmp_path / "c"
    names = [f"worker-{i}" for i in range(50)]
    assert (
        run(
            "init",
            cluster,
            "--writers",
            ",".join(names),
            "--namespaces",
            f"log={'+'.join(names)}",
            "--readers",
            "log=anyone",
        )[0]
        == exit_codes.EXIT_OK
    )

    def change(*arguments: str) -> str:
        """Draft and sign a change, and replace the cluster file as `admin apply` does.

        Return the output of `sign` and `show`.
        """
        assert run("admin", *arguments, "--cluster", cluster)[0] == exit_codes.EXIT_OK
        code, told = run("admin", "sign", "--cluster", cluster, "--key", cluster / "keys" / "admin.key", "--yes")
        assert code == exit_codes.EXIT_OK, told
        (cluster / "next.toml").replace(cluster / "cluster.toml")
        code, shown = run("admin", "show", "--cluster", cluster)
        assert code == exit_codes.EXIT_OK, shown
        return told + " ".join(shown.split())

    said = change("add-writer", "app", NEW, "--limit", "keys_max=9,ttl_s_max=7", "--right", "read+write+delete:log/in/")
    assert "limits of app: keys_max none -> 9, ttl_s_max none -> 7" in said
    assert "app may now write, delete in log/in/" in said
    assert "app may read in log/in/ as before, and also through this right" in said, (
        "the namespace is open to all readers"
    )
    assert f"{', '.join(names)} may write, delete in log" in said
    assert "app: keys_max 9, ttl_s_max 7" in said
    said = change("set-limits", "app", "keys_max=5,ttl_s_max=none")
    assert "limits of app: keys_max 9 -> 5, ttl_s_max 7 -> none" in said
    assert "app: keys_max 5 Rights" in said
    said = change("remove-right", "app", "delete:log/in/")
    assert "app may no longer delete in log/in/" in said
    assert "app may read, write in log/in/" in said
    configuration = read_cluster_file(cluster).configuration
    assert configuration.epoch == 4
    assert configuration.rights == (RightInfo(("app",), "log", ("read", "write"), "in/"),)
    assert configuration.writers[-1].limits == Limits(keys_max=5)


@pytest.mark.parametrize(
    "arguments",
    [
        ("add-writer", "carol", "abc"),
        ("add-writer", "alice", NEW),
        ("revoke-writer", "nobody"),
        ("set-quota", "nowhere", "1048576"),
        ("set-quota", "default", "1"),
        ("remove-node", "nobody"),
        ("add-node", "n9", NEW, "--address", "nowhere"),
        ("show", "missing.toml"),
        ("set-limits", "bob", "keys=5"),
        ("set-limits", "bob", "keys_max=5,keys_max=6"),
        ("set-limits", "bob", "keys_max=0"),
        ("set-limits", "nobody", "keys_max=5"),
        ("add-right", "bob", "write"),
        ("add-right", "bob", "rule:default"),
        ("add-right", "bob", "read:nowhere"),
        ("add-right", "bob", "write:default", "write:default"),
        ("remove-right", "bob", "write:default"),
        ("set-writers", "default=nobody"),
        ("set-readers", "default"),
        ("add-writer", "carol", NEW, "--right", "read"),
    ],
)
def test_misuse_is_told_in_words_and_leaves_no_draft(cluster: Path, arguments: tuple[str, ...]) -> None:
    code, output = run("admin", *arguments, "--cluster", cluster)
    assert code == exit_codes.EXIT_MISUSE, output
    assert "Traceback" not in output
    assert not (cluster / "next.toml").exists()


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda c: ("add-node", "n9", NEW, "--address", c.nodes[1].address), "node n1 and node n9"),
        (lambda c: ("replace-node", "n0", NEW, "--address", c.nodes[1].address), "node n0 and node n1"),
        (lambda c: ("add-node", "n9", c.writers[0].key.hex(), "--address", "h:1"), "node n9 and writer alice"),
        (lambda c: ("add-writer", "carol", c.nodes[1].key.hex()), "node n1 and writer carol"),
        (lambda c: ("add-writer", "carol", c.admins[0].hex()), "writer carol and an administrator"),
        (lambda c: ("add-writer", "carol", c.writers[0].key.hex()), "for alice and carol"),
        (lambda c: ("rotate-key", "bob", c.nodes[1].key.hex()), "node n1 and writer bob"),
        (lambda c: ("add-admin", c.nodes[1].key.hex()), "node n1 and an administrator"),
    ],
)
def test_a_draft_with_a_duplicate_address_or_key_is_refused(
    cluster: Path, change: Callable[[Configuration], tuple[str, ...]], says: str
) -> None:
    """An address belongs to one node, and a key to one node, writer or administrator.

    Drafts that violate this are refused.
    """
    code, output = run("admin", *change(read_cluster_file(cluster).configuration), "--cluster", cluster)
    assert code == exit_codes.EXIT_MISUSE, output
    assert says in output
    assert not (cluster / "next.toml").exists()


def test_a_change_needs_a_majority_of_the_old_and_the_new_administrators(tmp_path: Path) -> None:
    """More than half of the administrators must sign.

    A change of administrators needs more than half of both the old and the new ones.
    """
    place = tmp_path / "c"
    code, output = run("init", place, "--admins", "alice,bob,carol")
    assert code == exit_codes.EXIT_OK
    assert "admin-carol.key" in output
    assert "2 of them sign" in output
    assert read_cluster_file(place).configuration.admins_needed == 2

    def sign(name: str) -> str:
        code, output = run("admin", "sign", "--cluster", place, "--key", place / "keys" / f"admin-{name}.key", "--yes")
        assert code == exit_codes.EXIT_OK, output
        return output

    assert run("admin", "add-admin", NEW, "--cluster", place)[0] == exit_codes.EXIT_OK
    assert "2 more needed" not in sign("alice")
    assert "all that are needed" not in sign("bob")  # The new configuration needs three of four.
    assert "all that are needed" in sign("carol")
    before = read_cluster_file(place).configuration
    after = read_draft(place / "next.toml")
    check_link(after, before, verify)
    assert (len(after.configuration.admins), after.configuration.admins_needed) == (4, 3)
    gone = before.admins[0].hex()
    code, output = run("admin", "remove-admin", gone, "--cluster", place, "--out", tmp_path / "other.toml")
    assert code == exit_codes.EXIT_OK
    assert read_draft(tmp_path / "other.toml").configuration.admins == before.admins[1:]


def test_replacing_an_administrators_key_keeps_the_number_of_needed_signatures(tmp_path: Path) -> None:
    """`replace-admin` keeps the number of signatures that a change needs."""
    place, draft = tmp_path / "c", tmp_path / "draft.toml"
    assert run("init", place, "--admins", "alice,bob,carol")[0] == exit_codes.EXIT_OK
    before = read_cluster_file(place).configuration
    bob = before.admins[1].hex()
    code, output = run("admin", "replace-admin", bob, NEW, "--cluster", place, "--out", draft)
    assert code == exit_codes.EXIT_OK, output
    after = read_draft(draft).configuration
    assert after.admins == (before.admins[0], bytes.fromhex(NEW), before.admins[2])
    assert after.admins_needed == 2
    code, output = run("admin", "replace-admin", NEW, bob, "--cluster", place)
    assert code == exit_codes.EXIT_MISUSE
    assert "not one of the 3" in output
    code, output = run("admin", "remove-admin", bob, "--cluster", place)
    assert code == exit_codes.EXIT_OK
    assert "If one key is lost, the configuration can never change again. Add another administrator first" in output


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("--admins", "a,a"), "each differently"),
        (("--admins", "a/b"), "a/b"),
        (("--admins", "a,b,c,d", "--admins-needed", "2"), "admins_needed"),
        (("--admins", "a,b", "--admins-needed", "3"), "admins_needed"),
    ],
)
def test_init_refuses_invalid_administrators(tmp_path: Path, arguments: tuple[str, ...], says: str) -> None:
    code, output = run("init", tmp_path / "c", *arguments)
    assert code == exit_codes.EXIT_MISUSE
    assert says in output
    assert not (tmp_path / "c").exists()
