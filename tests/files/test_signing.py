"""An administrator's key signs only one successor of a configuration (§9).

It signs another one only after the first can never be completed.
"""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from quorumcache.core.config import SignedConfiguration, amend
from quorumcache.core.config.succession import check_link
from quorumcache.errors import ConfigurationError
from quorumcache.files.founding import found_cluster
from quorumcache.files.signing import notes_of, read_draft, sign_successor, withdraw, write_draft
from quorumcache.files.withdrawals import Withdrawals, read_withdrawal, write_withdrawal
from quorumcache.wire.keys import SigningKey, verify

FOUNDED = found_cluster(writers=["alice", "bob"])
FIRST = FOUNDED.configuration
DRAFT = SignedConfiguration(amend.revoke_writer(FIRST, "alice"))
OTHER = SignedConfiguration(amend.retire_writer(FIRST, "alice"))


def test_a_key_signs_one_successor_again_and_again_and_no_other(tmp_path: Path) -> None:
    """The same draft can be signed again, for example after a crash. Another draft is refused."""
    signed = sign_successor(DRAFT, FIRST, FOUNDED.admin, tmp_path / "r")
    check_link(signed, FIRST, verify)
    assert sign_successor(signed, FIRST, FOUNDED.admin, tmp_path / "r") == signed
    assert sign_successor(DRAFT, FIRST, FOUNDED.admin, tmp_path / "r") == signed
    with pytest.raises(ConfigurationError, match="already signed another"):
        sign_successor(OTHER, FIRST, FOUNDED.admin, tmp_path / "r")
    assert len(list((tmp_path / "r").iterdir())) == 1
    follows = SignedConfiguration(amend.retire_writer(signed.configuration, "bob"))
    check_link(
        sign_successor(follows, signed.configuration, FOUNDED.admin, tmp_path / "r"), DRAFT.configuration, verify
    )


def test_nothing_is_signed_if_the_record_cannot_be_written(tmp_path: Path) -> None:
    """If the record cannot be written, the key signs nothing."""
    (tmp_path / "r").write_text("in the way")
    with pytest.raises(ConfigurationError, match="nothing was signed"):
        sign_successor(DRAFT, FIRST, FOUNDED.admin, tmp_path / "r")


def test_a_refused_signature_leaves_nothing_in_the_record(tmp_path: Path) -> None:
    """A refused signature leaves nothing in the record."""
    with pytest.raises(ConfigurationError, match="no administrator"):
        sign_successor(DRAFT, FIRST, SigningKey.generate(), tmp_path / "r")
    with pytest.raises(ConfigurationError, match="epoch"):
        sign_successor(SignedConfiguration(FIRST), FIRST, FOUNDED.admin, tmp_path / "r")
    assert not (tmp_path / "r").exists()


def test_signatures_that_do_not_count_are_left_out_of_the_file(tmp_path: Path) -> None:
    """Signing a draft removes its invalid signatures.

    Otherwise somebody who passes on the draft could use up its 64 places for signatures with invalid ones.
    """
    stranger = SigningKey.generate()
    junk = ((stranger.public, bytes(64)), (FOUNDED.admin.public, bytes(64)))
    signed = sign_successor(SignedConfiguration(DRAFT.configuration, junk), FIRST, FOUNDED.admin, tmp_path / "r")
    assert [admin for admin, _ in signed.signatures] == [FOUNDED.admin.public]
    check_link(signed, FIRST, verify)


def test_drafts_come_back_from_files_and_bad_ones_name_the_file(tmp_path: Path) -> None:
    file = tmp_path / "next.toml"
    write_draft(file, DRAFT)
    write_draft(file, OTHER)
    assert read_draft(file) == OTHER
    assert [path.name for path in tmp_path.iterdir()] == ["next.toml"]
    for content in (b"\xff", b"epoch = ", b"epoch = 1"):
        file.write_bytes(content)
        with pytest.raises(ConfigurationError, match=r"next\.toml"):
            read_draft(file)
    with pytest.raises(ConfigurationError, match="no such file"):
        read_draft(tmp_path / "none.toml")
    with pytest.raises(ConfigurationError, match="cannot be written"):
        write_draft(tmp_path / "none" / "next.toml", DRAFT)


def test_after_a_withdrawal_another_is_signed_and_the_withdrawn_one_never_again(tmp_path: Path) -> None:
    """Decision 0027: after a withdrawal, the key signs another draft, but never the withdrawn one."""
    record, admin, digest = tmp_path / "r", FOUNDED.admin, DRAFT.configuration.digest
    sign_successor(DRAFT, FIRST, admin, record)
    with pytest.raises(ConfigurationError, match="signed the draft"):
        withdraw(digest, FIRST, admin, record)
    for _ in range(2):
        file = write_withdrawal(tmp_path / "cluster.toml", withdraw(digest, FIRST, admin, record, is_deleted=True))
    is_withdrawn = Withdrawals(tmp_path / "cluster.toml", FIRST).is_withdrawn
    assert is_withdrawn(digest)
    assert not is_withdrawn(OTHER.configuration.digest)
    assert not Withdrawals(tmp_path / "cluster.toml", DRAFT.configuration).is_withdrawn(digest)
    with pytest.raises(ConfigurationError, match="can never sign it"):
        sign_successor(DRAFT, FIRST, admin, record)
    file.unlink()
    for _ in range(2):
        check_link(sign_successor(OTHER, FIRST, admin, record), FIRST, verify)
    assert notes_of(record, admin.public, FIRST).signed == (digest, OTHER.configuration.digest)
    assert len(list(record.iterdir())) == 3


def test_only_one_of_two_concurrent_drafts_is_signed(tmp_path: Path) -> None:
    """If several processes sign different drafts with one key at the same time, only one succeeds."""
    drafts = [SignedConfiguration(amend.set_quota(FIRST, "default", (1 << 20) + i)) for i in range(8)]

    def sign(draft: SignedConfiguration) -> bool:
        try:
            return bool(sign_successor(draft, FIRST, FOUNDED.admin, tmp_path / "r").signatures)
        except ConfigurationError:
            return False

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(sign, drafts)) == 1


def test_a_future_administrator_may_sign_several_drafts(tmp_path: Path) -> None:
    """A new administrator may sign several drafts, for example a corrected one.

    The current administrators decide between them.
    """
    new, wrong, right = (SigningKey.generate() for _ in range(3))
    for other in (wrong, right):
        admins = (FOUNDED.admin.public, new.public, other.public)
        draft = SignedConfiguration(amend.successor_of(FIRST, admins=admins, admins_needed=2))
        assert sign_successor(draft, FIRST, new, tmp_path / "r").signatures
    with pytest.raises(ConfigurationError, match="no administrator"):
        withdraw(DRAFT.configuration.digest, FIRST, new, tmp_path / "r")


def test_a_damaged_record_or_withdrawal_is_named(tmp_path: Path) -> None:
    withdrawal = withdraw(DRAFT.configuration.digest, FIRST, FOUNDED.admin, tmp_path / "r")
    file = write_withdrawal(tmp_path / "cluster.toml", withdrawal)
    text = file.read_text()
    file.write_text(text.replace("\n", "\r\n"))  # Mail programs may change the line ends.
    assert read_withdrawal(file) == withdrawal
    for bad in ("", text[:-20], text.replace("draft", "after"), text[:-3] + "ff\n", text.replace("withdrawal 1", "x")):
        file.write_text(bad)
        with pytest.raises(ConfigurationError, match=file.name):
            Withdrawals(tmp_path / "cluster.toml", FIRST)
    for note in (tmp_path / "r").iterdir():
        note.write_text("never")
    with pytest.raises(ConfigurationError, match="damaged, so nothing was signed"):
        sign_successor(OTHER, FIRST, FOUNDED.admin, tmp_path / "r")
