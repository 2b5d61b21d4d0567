"""§9: the configurations that may follow another one, their signatures, and the changes of administrators."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.core.config import Configuration, NamespaceInfo, SignedConfiguration, amend, from_document
from quorumcache.core.config.succession import (
    changes,
    check_distinct,
    check_link,
    check_successor,
    signatures_of,
)
from quorumcache.errors import ConfigurationError
from tests.core.documents import document, key
from tests.core.signatures import signed, verify

FIRST = from_document(document(nodes=5, namespaces=[{"name": "default"}, {"name": "own", "writers": ["dave"]}]))
ADMINS = FIRST.admins


CHANGES: dict[str, Callable[[Configuration], Configuration]] = {
    "add": lambda c: amend.add_writer(c, f"w{c.epoch}", key(f"w{c.epoch}"), namespaces=["own", "default"]),
    "retire": lambda c: amend.retire_writer(c, "alice"),
    "revoke": lambda c: amend.revoke_writer(c, "alice"),
    "revoke retired": lambda c: amend.revoke_writer(c, "bob"),
    "rotate": lambda c: amend.rotate_key(c, "dave", key(f"dave {c.epoch}")),
    "quota": lambda c: amend.set_quota(c, "default", (1 << 20) + c.epoch),
    "add node": lambda c: amend.add_node(c, f"m{c.epoch}", key(f"m{c.epoch}"), address="a:1", zone="z", weight=2),
    "remove node": lambda c: amend.remove_node(c, c.nodes[1].name),
    "replace node": lambda c: amend.replace_node(c, c.nodes[0].name, key(f"r{c.epoch}")),
}


@pytest.mark.parametrize("name", CHANGES)
def test_each_change_is_a_successor_that_says_what_it_changes(name: str) -> None:
    after = CHANGES[name](FIRST)
    assert (after.epoch, after.previous) == (2, FIRST.digest)
    check_successor(after, FIRST)
    assert changes(after, FIRST)
    assert changes(FIRST, FIRST) == ()


@settings(max_examples=40, deadline=None)
@given(st.lists(st.sampled_from(sorted(CHANGES)), max_size=8), st.data())
def test_a_chain_is_invalid_if_a_link_is_missing_doubled_swapped_or_unsigned(
    names: list[str], data: st.DataObject
) -> None:
    """Each chain of changes is valid. It is not if a link is missing, doubled, swapped or not signed.

    A key that was revoked stays revoked.
    """
    chain = [FIRST]
    for name in names:
        try:
            chain.append(CHANGES[name](chain[-1]))
        except ConfigurationError:
            continue  # The writer is retired already, or the cluster cannot spare a node.
    links = [signed(config, *ADMINS[:2]) for config in chain[1:]]
    check_links(links)
    for earlier, later in pairwise(chain):
        gone = {x.key for x in earlier.writers if earlier.is_revoked(x.key)}
        assert all(later.is_revoked(x) for x in gone)
    if not links:
        return
    at = data.draw(st.integers(0, len(links) - 1))
    broken = [
        [*links[: at + 1], *links[at:]],
        [*links[:at], SignedConfiguration(links[at].configuration, links[at].signatures[:1]), *links[at + 1 :]],
    ]
    if at < len(links) - 1:
        broken.append([*links[:at], *links[at + 1 :]])
        broken.append([*links[:at], links[at + 1], links[at], *links[at + 2 :]])
    for other in broken:
        with pytest.raises(ConfigurationError):
            check_links(other)


NEXT = amend.revoke_writer(FIRST, "alice")
UNREVOKED = replace(NEXT, writers=FIRST.writers)
REFUSED: dict[str, tuple[Configuration, Configuration, str]] = {
    "itself": (FIRST, FIRST, "epoch"),
    "an older one": (FIRST, NEXT, "epoch"),
    "an epoch left out": (replace(NEXT, epoch=3), FIRST, "epoch"),
    "another predecessor": (replace(NEXT, previous=key("other")), FIRST, "previous"),
    "another cluster": (replace(NEXT, cluster_id="other"), FIRST, "cluster_id"),
    "max_skew": (replace(NEXT, max_skew_us=2), FIRST, "max_skew_us"),
    "op_time": (replace(NEXT, op_time_us=7_000_000), FIRST, "op_time_us"),
    "tls off": (replace(NEXT, tls=False), FIRST, "tls"),
    "revoked is active again": (
        replace(UNREVOKED, epoch=3, previous=NEXT.digest),
        NEXT,
        "alice is revoked",
    ),
    "revoked is retired": (
        replace(
            NEXT, epoch=3, previous=NEXT.digest, writers=(replace(NEXT.writers[0], status="retired"), *NEXT.writers[1:])
        ),
        NEXT,
        "alice is revoked",
    ),
    "revoked is listed no more": (
        amend.successor_of(NEXT, writers=NEXT.writers[1:]),
        NEXT,
        "alice is revoked",
    ),
    "another key under a revoked name": (
        amend.successor_of(NEXT, writers=(replace(NEXT.writers[0], key=key("new")), *NEXT.writers[1:])),
        NEXT,
        "alice is revoked",
    ),
    "type": (
        amend.successor_of(FIRST, namespaces=(NamespaceInfo("default", "counter"), FIRST.namespaces[1])),
        FIRST,
        "default, type",
    ),
    "sealing": (
        amend.successor_of(FIRST, namespaces=(NamespaceInfo("default", encryption="client"), FIRST.namespaces[1])),
        FIRST,
        "removal_epoch: default is gone",
    ),
    "a namespace less": (amend.successor_of(FIRST, namespaces=FIRST.namespaces[:1]), FIRST, "own is gone"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_invalid_successor_is_refused_and_the_field_named(name: str) -> None:
    config, after, field = REFUSED[name]
    with pytest.raises(ConfigurationError, match=field):
        check_successor(config, after)


def test_oldest_epoch_never_falls_and_raising_it_allows_dropping_revoked_keys() -> None:
    """If `oldest_epoch` is the successor's own epoch, the successor may leave out revoked keys and old namespaces."""
    third = amend.successor_of(NEXT, oldest_epoch=3, writers=NEXT.writers[1:], namespaces=NEXT.namespaces[:1])
    check_successor(third, NEXT)
    with pytest.raises(ConfigurationError, match="oldest_epoch"):
        check_successor(amend.successor_of(third, oldest_epoch=2), third)


def test_only_distinct_administrators_signatures_over_this_successor_count() -> None:
    """A successor needs valid signatures of m different administrators over this very configuration."""
    stranger = key("stranger")
    one = signed(NEXT, ADMINS[0])
    check_link(signed(NEXT, ADMINS[0], ADMINS[2]), FIRST, verify)
    for bad in (
        signed(NEXT),
        one,
        signed(NEXT, ADMINS[0], ADMINS[0]),
        signed(NEXT, ADMINS[0], stranger),
        SignedConfiguration(NEXT, (*one.signatures, *signed(FIRST, ADMINS[1]).signatures)),
        SignedConfiguration(NEXT, (*one.signatures, (ADMINS[1], bytes(64)))),
    ):
        with pytest.raises(ConfigurationError, match="signatures"):
            check_link(bad, FIRST, verify)
    with pytest.raises(ConfigurationError, match="too many"):
        check_link(SignedConfiguration(NEXT, 65 * one.signatures), FIRST, verify)


def test_old_and_new_administrators_both_have_to_sign() -> None:
    """If the administrators change, both the old and the new ones have to sign.

    The old ones alone could name keys that nobody has. The new ones alone could take over the cluster.
    """
    fresh = (key("x"), key("y"))
    handed = amend.successor_of(FIRST, admins=(ADMINS[2], *fresh), admins_needed=2)
    for few in ((ADMINS[0], ADMINS[1]), fresh, (ADMINS[2], fresh[0])):
        with pytest.raises(ConfigurationError, match="signatures"):
            check_link(signed(handed, *few), FIRST, verify)
    full = signed(handed, ADMINS[1], ADMINS[2], fresh[1])
    check_link(full, FIRST, verify)
    found = signatures_of(signed(handed, *fresh), FIRST, verify)
    assert (found.missing_before, found.missing_own, found.complete) == (2, 0, False)
    # Administrators who left cannot sign what follows.
    with pytest.raises(ConfigurationError, match="signatures"):
        check_link(signed(amend.retire_writer(handed, "dave"), *ADMINS), handed, verify)


def test_a_rotated_key_keeps_name_rights_and_limits_and_the_old_one_is_retired() -> None:
    """§5.5: A rotated writer keeps its name, rights and limits. The old key's entries stay valid."""
    after = amend.rotate_key(FIRST, "dave", key("dave's new"))
    now = {x.name: x for x in after.writers}
    assert now["dave"].key == key("dave's new")
    assert (now["dave.1"].key, now["dave.1"].status) == (key("dave"), "retired")
    assert after.may_write(key("dave's new"), b"own")
    assert not after.may_write(key("dave"), b"own")
    assert not after.is_revoked(key("dave"))


@pytest.mark.parametrize(
    "change",
    [
        lambda: amend.retire_writer(FIRST, "nobody"),
        lambda: amend.retire_writer(FIRST, "bob"),
        lambda: amend.revoke_writer(FIRST, "carol"),
        lambda: amend.rotate_key(FIRST, "bob", key("new")),
        lambda: amend.add_writer(FIRST, "alice", key("new")),
        lambda: amend.add_writer(FIRST, "new", key("alice")),
        lambda: amend.add_writer(FIRST, "new", key("new"), namespaces=["nowhere"]),
        lambda: amend.set_quota(FIRST, "nowhere", 1 << 20),
        lambda: amend.set_quota(FIRST, "default", 0),
        lambda: amend.set_quota(FIRST, "default", 1),
        lambda: amend.add_node(FIRST, "n1", key("new")),
        lambda: amend.remove_node(FIRST, "nobody"),
        lambda: amend.remove_node(amend.remove_node(FIRST, "n0"), "n1"),
        lambda: amend.replace_node(FIRST, "n0", key("node 1")),
    ],
)
def test_a_change_that_does_not_fit_is_refused_in_words(change: Callable[[], Configuration]) -> None:
    with pytest.raises(ConfigurationError, match=r"configuration, "):
        change()


def test_nodes_that_share_an_address_already_may_stay_and_no_other_may_join_them() -> None:
    """Nodes that share an address may stay, and no other node may join them.

    Earlier versions could create such clusters. They must still load, and allow changes.
    """
    shared = amend.add_node(FIRST, "m", key("m"), address=FIRST.nodes[0].address)
    with pytest.raises(ConfigurationError, match="node n0 and node m"):
        check_distinct(shared, FIRST)
    check_distinct(amend.retire_writer(shared, "alice"), shared)
    check_distinct(amend.replace_node(shared, "m", key("new"), address="elsewhere:1"), shared)
    check_distinct(amend.replace_node(FIRST, "n0", key("new")), FIRST)
    with pytest.raises(ConfigurationError, match="node n0 and node m"):
        check_distinct(amend.replace_node(shared, "m", key("new")), shared)


def test_a_node_that_has_to_run_for_a_while_keeps_its_address() -> None:
    """If fewer than q members of a group stay, joining nodes have to ask those that leave.

    So a leaving node must run for a while, and the node that replaces it needs another address.
    """
    one = amend.replace_node(FIRST, "n0", key("new"))
    check_distinct(one, FIRST)
    two = replace(amend.replace_node(one, "n1", key("newer")), epoch=2, previous=FIRST.digest)
    with pytest.raises(ConfigurationError, match="another address"):
        check_distinct(two, FIRST)
    places = tuple(replace(node, address=f"elsewhere:{1 + node.index}") for node in two.nodes)
    check_distinct(replace(two, nodes=places), FIRST)


def check_links(links: list[SignedConfiguration]) -> None:
    for before, link in pairwise([SignedConfiguration(FIRST), *links]):
        check_link(link, before.configuration, verify)
