"""Anyone who knows the configuration can check a proof of a value offline (§2, "Entry")."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumcache.core.config import NamespaceInfo, SignedConfiguration
from quorumcache.errors import ConfigurationError, InvalidProof
from quorumcache.files.founding import found_cluster, read_cluster_file
from quorumcache.files.proof import check_proof, make_proof
from tests.files.proof import ADMIN, ENTRY, PROOF, SIGNED, signed_of
from tests.support.cluster import Cluster, configuration_of, key_of


def test_a_proof_says_who_wrote_what() -> None:
    proven = check_proof(PROOF, trusted_admins=[ADMIN.public])
    assert (proven.namespace, proven.key, proven.value) == ("test", b"k", b"value")
    assert proven.writer == "w1"
    assert proven.batch_count == 4
    assert len(proven.granted_by) >= 3


@given(st.integers(0, 8 * len(PROOF) - 1))
def test_any_flipped_bit_makes_a_proof_invalid(bit: int) -> None:
    damaged = bytearray(PROOF)
    damaged[bit >> 3] ^= 1 << (bit & 7)
    with pytest.raises(InvalidProof):
        check_proof(bytes(damaged), cluster=SIGNED)


@given(st.binary(max_size=200))
def test_junk_is_no_proof(data: bytes) -> None:
    with pytest.raises(InvalidProof):
        check_proof(data, cluster=SIGNED)


@pytest.mark.parametrize("cut", [0, 1, 100, len(PROOF) - 1])
def test_a_proof_cut_short_or_with_a_tail_is_invalid(cut: int) -> None:
    with pytest.raises(InvalidProof):
        check_proof(PROOF[:cut], cluster=SIGNED)
    with pytest.raises(InvalidProof):
        check_proof(PROOF + PROOF[:1], cluster=SIGNED)


def test_a_proof_of_another_cluster_is_not_trusted() -> None:
    with pytest.raises(InvalidProof, match="administrators you trust"):
        check_proof(PROOF, trusted_admins=[key_of("another admin").public])


def test_one_administrator_cannot_lower_the_number_of_signatures_that_a_proof_needs() -> None:
    with pytest.raises(InvalidProof, match="administrators you trust"):
        check_proof(PROOF, trusted_admins=[ADMIN.public, key_of("another admin").public], admins_needed=2)


def test_an_entry_of_another_configuration_proves_nothing() -> None:
    other = Cluster(configuration=configuration_of(cluster_id="other"))
    with pytest.raises(InvalidProof, match="another configuration"):
        make_proof([ENTRY], [signed_of(other)])


def test_signatures_that_count_for_nothing_do_not_get_into_a_proof() -> None:
    stranger = key_of("stranger")
    padded = SignedConfiguration(
        SIGNED.configuration, (*SIGNED.signatures, (stranger.public, stranger.sign(SIGNED.signed_message)))
    )
    assert make_proof([ENTRY], [padded]) == PROOF


def test_an_unsigned_configuration_proves_nothing() -> None:
    with pytest.raises(InvalidProof, match="administrators signed it"):
        make_proof([ENTRY], [SignedConfiguration(SIGNED.configuration)])


def test_a_founded_cluster_is_read_back(tmp_path: Path) -> None:
    founded = found_cluster(f=2, writers=["alice", "bob"], namespaces=[NamespaceInfo("a", writers=("bob",))])
    file = founded.write(tmp_path / "c")
    assert read_cluster_file(file).configuration == founded.configuration
    assert read_cluster_file(tmp_path / "c").configuration.n == 7
    for path in (tmp_path / "c" / "keys").iterdir():
        assert path.stat().st_mode & 0o077 == 0
    with pytest.raises(ConfigurationError, match="never written over"):
        founded.write(tmp_path / "c")


def test_too_few_nodes_for_f_are_refused_in_words() -> None:
    with pytest.raises(ConfigurationError, match="takes at least 7 nodes"):
        found_cluster(f=2, nodes=4)
