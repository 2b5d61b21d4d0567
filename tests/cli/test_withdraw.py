"""`quorumcache admin withdraw` helps if administrators have signed different drafts (decision 0027)."""

import re
import shlex
from dataclasses import replace
from pathlib import Path
from shutil import copy

import pytest

from quorumcache.cli import exit_codes
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.config.succession import check_link
from quorumcache.files.founding import found_cluster, read_cluster_file
from quorumcache.files.key_files import write_key_file
from quorumcache.files.signing import read_draft, write_draft
from quorumcache.wire.keys import SigningKey, verify
from tests.support.command_line import run


@pytest.fixture(autouse=True)
def _count_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """No nodes run here, and the default addresses may belong to another cluster."""
    monkeypatch.setattr("quorumcache.cli.admin.drafts.show_losses", lambda *_, **__: False)


@pytest.fixture
def desks(tmp_path: Path) -> list[Path]:
    """Return the directories of three administrators, each with the cluster file and a key.

    Two of them must sign a change.
    """
    admins = [SigningKey.generate() for _ in range(3)]
    founded = found_cluster(writers=["alice", "bob"]).configuration
    config = SignedConfiguration(replace(founded, admins=tuple(x.public for x in admins), admins_needed=2))
    signed = replace(config, signatures=tuple((x.public, x.sign(config.signed_message)) for x in admins))
    places = [tmp_path / f"a{i}" for i in range(3)]
    for place, admin in zip(places, admins, strict=True):
        place.mkdir()
        write_draft(place / "cluster.toml", signed)
        write_key_file(place / "admin.key", admin, role="admin")
    return places


def admin(place: Path, command: str, *arguments: object) -> tuple[int, str]:
    return run("admin", command, *arguments, "--cluster", place)


def sign(place: Path, *arguments: object) -> tuple[int, str]:
    return admin(place, "sign", *arguments, "--key", place / "admin.key", "--yes")


def test_the_printed_commands_unblock_three_signers_of_three_drafts(desks: list[Path]) -> None:
    first, second, third = desks
    for place, change in zip(
        desks, [("revoke-writer", "bob"), ("retire-writer", "bob"), ("retire-writer", "alice")], strict=True
    ):
        assert admin(place, *change)[0] == exit_codes.EXIT_OK
        assert sign(place)[0] == exit_codes.EXIT_OK
    agreed = Path(copy(second / "next.toml", first / "agreed.toml"))
    copy(third / "next.toml", first / "third.toml")
    code, output = admin(first, "show", agreed)
    assert "It cannot be completed at the moment" in output
    code, output = sign(first, agreed)
    assert code == exit_codes.EXIT_MISUSE
    assert "2 of the other administrators" in output
    command = re.search(r"quorumcache (admin withdraw \w+ --cluster) CLUSTER_FILE --key ADMIN_KEY_FILE", output)
    assert command is not None
    for place in (second, third):
        assert sign(first, agreed)[0] == exit_codes.EXIT_MISUSE
        code, output = run(*command[1].split(), place, "--key", place / "admin.key", "--yes")
        assert code == exit_codes.EXIT_OK, output
        for file in place.glob("withdrawn-*"):
            copy(file, first)
    assert "it can never be completed" in admin(first, "show")[1]
    code, output = sign(first, agreed)
    assert code == exit_codes.EXIT_OK, output
    check_link(read_draft(agreed), read_cluster_file(first).configuration, verify)
    assert "has the signatures of enough" in admin(first, "show", first / "third.toml")[1]
    # The withdrawn change can be drafted again. An identical draft could never be signed, so the command adds 1 to
    # `grace_us`, which gives the draft another digest.
    code, output = admin(first, "revoke-writer", "bob")
    assert code == exit_codes.EXIT_OK, output
    assert "grace_us 200000 -> 200001" in output


def test_one_administrator_can_withdraw_an_unshared_draft(tmp_path: Path) -> None:
    """A single administrator who signed a wrong draft can withdraw it, if no copy of it exists elsewhere."""
    place = tmp_path / "c"
    assert run("init", place, "--writers", "alice,bob")[0] == exit_codes.EXIT_OK
    copy(place / "keys" / "admin.key", place / "admin.key")
    assert admin(place, "revoke-writer", "alice")[0] == exit_codes.EXIT_OK
    assert sign(place)[0] == exit_codes.EXIT_OK
    wrong = Path(copy(place / "next.toml", place / "copy.toml"))
    right = place / "right.toml"
    assert admin(place, "revoke-writer", "bob", "--out", right)[0] == exit_codes.EXIT_OK
    code, output = sign(place, right)
    assert code == exit_codes.EXIT_MISUSE
    assert "other administrators" not in output
    command = re.search(r"quorumcache (admin withdraw .* --deleted)", output)
    assert command is not None
    code, output = run(*shlex.split(command[1].removesuffix(" --deleted")), "--yes")
    assert code == exit_codes.EXIT_MISUSE
    assert "this key signed" in output
    assert run(*shlex.split(command[1]))[0] != exit_codes.EXIT_OK, "it asks first"
    assert read_draft(wrong).signatures
    code, output = run(*shlex.split(command[1]), "--yes")
    assert code == exit_codes.EXIT_OK, output
    assert not read_draft(wrong).signatures
    assert not read_draft(place / "next.toml").signatures
    assert sign(place, right)[0] == exit_codes.EXIT_OK
    code, output = sign(place, wrong)
    assert code == exit_codes.EXIT_MISUSE
    assert "withdrew the draft" in output
