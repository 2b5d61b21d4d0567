"""A node durably records each epoch that it seals before it signs the seal (decision 0016, 5 and 7)."""

import shutil
import time
from pathlib import Path

import pytest

from quorumcache.core.config import Configuration, SignedConfiguration, amend, to_toml
from quorumcache.core.proofs.seals import EpochSealer, Seal, Step, seal_string
from quorumcache.errors import ConfigurationError
from quorumcache.files import disk
from quorumcache.files.founding import begin_records, found_cluster, node_key_path
from quorumcache.files.sealrecord import UNUSED_S_MAX, SealRecord, record_beside
from quorumcache.wire.keys import SigningKey, verify

FOUNDED = found_cluster(writers=["alice", "bob"], shards=8)
FIRST = FOUNDED.configuration
NODE = FOUNDED.nodes[0]


def signed(config: Configuration) -> SignedConfiguration:
    unsigned = SignedConfiguration(config)
    return SignedConfiguration(config, ((FOUNDED.admin.public, FOUNDED.admin.sign(unsigned.signed_message)),))


SECOND = signed(amend.revoke_writer(FIRST, "alice"))
OTHER = signed(amend.retire_writer(FIRST, "alice"))
THIRD = signed(amend.retire_writer(SECOND.configuration, "bob"))


def step(before: Configuration, successor: SignedConfiguration) -> Step:
    message = seal_string(before.digest, successor.configuration.digest)
    return Step(successor, tuple(Seal(key.public, key.sign(message)) for key in FOUNDED.nodes[:3]))


def record(tmp_path: Path, *, begun: bool = True) -> SealRecord:
    made = SealRecord(record_beside(tmp_path / "node-n0.key"), NODE.public)
    if begun:
        made.begin()
    return made


def test_a_key_without_its_record_is_refused(tmp_path: Path) -> None:
    """Decision 0016, 7: a record may be started only by a user who knows that the key was never used."""
    lost = record(tmp_path, begun=False)
    assert lost.directory == tmp_path / "node-n0.seals"
    with pytest.raises(ConfigurationError, match="replace the node"):
        lost.check()
    with pytest.raises(ConfigurationError, match="replace the node"):
        lost.remember(FIRST, SECOND)
    assert not lost.directory.exists()
    lost.begin()
    lost.begin()
    lost.check()
    others = SealRecord(lost.directory, FOUNDED.nodes[1].public)
    for refused in (others.check, others.begin):
        with pytest.raises(ConfigurationError, match="another key's record"):
            refused()
    assert (lost.remembered(FIRST), lost.steps_from(FIRST)) == (None, ())


def test_a_key_is_unused_until_a_node_notes_its_configuration(tmp_path: Path) -> None:
    """§7, first start: a node records its configuration before it answers anything.

    From then on the key is used.
    """
    founded = found_cluster()
    founded.write(tmp_path)
    for info in founded.configuration.nodes:
        kept = SealRecord(record_beside(node_key_path(tmp_path, info.name)), info.key)
        assert kept.is_unused()
        kept.begin()
        kept.begin(is_new=True)
        assert kept.is_unused()
        kept.know(founded.configuration)
        kept.begin(is_new=True)
        assert not kept.is_unused()


def test_a_key_counts_as_unused_only_if_its_record_was_made_with_it(tmp_path: Path) -> None:
    """§7, first start: a key counts as unused only if its record was made together with the key."""
    later = record(tmp_path)
    later.begin(is_new=True)
    assert not later.is_unused()
    founded = found_cluster()
    founded.write(tmp_path / "c")
    records = [record_beside(node_key_path(tmp_path / "c", info.name)) for info in founded.configuration.nodes]
    for directory in records:
        shutil.rmtree(directory)
    begin_records(tmp_path / "c", founded.configuration)
    for directory, info in zip(records, founded.configuration.nodes, strict=True):
        again = SealRecord(directory, info.key)
        again.check()
        assert not again.is_unused()


@pytest.mark.parametrize("made", ["", "soon", "9" * 5000, "-1", str(1 << 40)])
def test_an_old_copy_of_the_record_does_not_make_a_key_look_unused(tmp_path: Path, made: str) -> None:
    """§7, first start: a record shows that its key is unused only for `UNUSED_S_MAX` after it was made.

    Otherwise an old copy of the record could make a used key look unused.
    """
    kept = record(tmp_path, begun=False)
    kept.begin(is_new=True)
    assert kept.is_unused()
    for text in (made, str(int(time.time()) - 2 * UNUSED_S_MAX)):
        (kept.directory / "made").write_text(text)
        assert not kept.is_unused()


def test_one_successor_is_remembered_of_each_configuration(tmp_path: Path) -> None:
    kept = record(tmp_path)
    kept.remember(FIRST, SECOND)
    kept.remember(FIRST, SECOND)
    with pytest.raises(ConfigurationError, match="it seals only one"):
        kept.remember(FIRST, OTHER)
    assert kept.remembered(FIRST) == SECOND
    assert kept.remembered(SECOND.configuration) is None


def test_a_node_finds_its_epoch_again_whatever_file_it_is_started_with(tmp_path: Path) -> None:
    """Decision 0016, 5: after a crash, the record shows which epochs the node has sealed and activated."""
    kept = record(tmp_path)
    ending = EpochSealer(FIRST, NODE.public, NODE.sign, verify, lambda successor: kept.remember(FIRST, successor))
    seal = ending.seal(SECOND)
    again = record(tmp_path, begun=False)
    assert again.steps_from(FIRST) == ()
    ending = EpochSealer(FIRST, NODE.public, NODE.sign, verify, pytest.fail, remembered=again.remembered(FIRST))
    assert ending.seal(SECOND) == seal
    whole = step(FIRST, SECOND)
    assert ending.take(whole.seals) == 2
    assert ending.step is not None
    again.began(FIRST, ending.step)
    again.began(FIRST, whole)
    again.remember(SECOND.configuration, THIRD)
    assert again.steps_from(FIRST) == (ending.step,)
    again.began(SECOND.configuration, step(SECOND.configuration, THIRD))
    assert [x.successor for x in again.steps_from(FIRST)] == [SECOND, THIRD]
    assert [x.successor for x in again.steps_from(SECOND.configuration)] == [THIRD]


def test_a_seal_that_cannot_be_remembered_is_not_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the record cannot be written, the node does not seal the epoch."""
    kept = record(tmp_path)
    ending = EpochSealer(FIRST, NODE.public, NODE.sign, verify, lambda successor: kept.remember(FIRST, successor))

    def full(_directory: Path) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(disk, "sync_directory", full)
        with pytest.raises(ConfigurationError, match="nothing was sealed: No space"):
            ending.seal(SECOND)
    assert not ending.is_sealed
    # The file may exist in spite of the error. The node then seals for that successor or for none.
    with pytest.raises(ConfigurationError, match="it seals only one"):
        ending.seal(OTHER)
    assert ending.seal(SECOND).node == NODE.public
    assert not list(kept.directory.glob("*.new"))


@pytest.mark.parametrize("damage", ["", "zz", "ff " * 3, "00 00\n", "\x80", "[[" * 9])
def test_a_damaged_record_is_said_to_be_so(tmp_path: Path, damage: str) -> None:
    kept = record(tmp_path)
    kept.remember(FIRST, SECOND)
    kept.began(FIRST, step(FIRST, SECOND))
    for kind in ("seals", "toml"):
        file = kept.directory / f"{FIRST.digest.hex()}.{kind}"
        whole = file.read_bytes()
        file.write_bytes(damage.encode("latin-1"))
        with pytest.raises(ConfigurationError, match=str(kept.directory)):
            kept.steps_from(FIRST)
        file.write_bytes(whole)
    assert len(kept.steps_from(FIRST)) == 1
    (kept.directory / "begun").write_text("other")
    with pytest.raises(ConfigurationError, match="damaged"):
        kept.check()
    shutil.rmtree(kept.directory)
    with pytest.raises(ConfigurationError, match="no record"):
        kept.check()


def test_a_record_with_the_step_of_another_epoch_is_refused(tmp_path: Path) -> None:
    """The node verifies the seals in its record. Wrong seals can stop the node, but not move it to another epoch."""
    kept = record(tmp_path)
    kept.remember(FIRST, SECOND)
    kept.began(FIRST, Step(SECOND, step(FIRST, OTHER).seals))
    with pytest.raises(ConfigurationError, match="has not moved to epoch 2 yet"):
        kept.steps_from(FIRST)
    stranger = SigningKey.generate()
    unsigned = SignedConfiguration(THIRD.configuration, ((stranger.public, bytes(64)),))
    (kept.directory / f"{SECOND.configuration.digest.hex()}.toml").write_text(to_toml(unsigned))
    with pytest.raises(ConfigurationError, match="signatures"):
        kept.remembered(SECOND.configuration)


def test_a_record_with_the_line_ends_of_windows_is_valid(tmp_path: Path) -> None:
    made = record(tmp_path, begun=False)
    made.begin(is_new=True)
    for file in made.directory.iterdir():
        file.write_bytes(file.read_bytes().replace(b"\n", b"\r\n"))
    made.check()
    assert made.is_unused()
