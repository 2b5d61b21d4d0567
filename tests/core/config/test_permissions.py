"""The summary of rights and limits that administrators read before they sign: it is complete and correct."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.core.config import Configuration, Limits, NamespaceInfo, RightInfo, WriterInfo, amend
from quorumcache.core.config.permissions import Permission, Reach, right_changes, rights_text
from quorumcache.core.config.rights import RIGHT_ROLES
from quorumcache.core.config.succession import changes
from quorumcache.errors import ConfigurationError
from tests.support.cluster import configuration_of, key_of

NAMED = ("w1", "w2")
#: No list and no right names w3, so w3 stands for all other writers, also for future ones.
WRITERS = tuple(WriterInfo(name, key_of(name).public) for name in (*NAMED, "w3"))
FOUNDED = replace(configuration_of(namespaces=(NamespaceInfo("a"), NamespaceInfo("b"))), writers=WRITERS)
PREFIXES = ("", "x", "x/y", "z")

who = st.just(("*",)) | st.sampled_from(NAMED).map(lambda name: (name,)) | st.just(NAMED)
rights = st.builds(
    RightInfo,
    who,
    st.sampled_from(["a", "b"]),
    st.lists(st.sampled_from(RIGHT_ROLES), min_size=1, max_size=4, unique=True).map(tuple),
    st.sampled_from(PREFIXES),
)
lists = {"writers": who | st.just(()), "readers": who | st.just(()) | st.just(("anyone",))}
access = st.fixed_dictionaries(
    {
        "namespaces": st.tuples(*(st.builds(NamespaceInfo, st.just(name), **lists) for name in "ab")),
        "rights": st.lists(rights, max_size=4).map(tuple),
    }
)
#: Random values for all other fields that a successor may change, with lists in random order.
others = st.fixed_dictionaries(
    {
        "writers": st.tuples(
            *(
                st.builds(replace, st.just(x), status=st.sampled_from(["active", "retired"]), limits=limits)
                for x in WRITERS
                for limits in [st.builds(Limits, keys_max=st.integers(0, 1), ttl_s_max=st.integers(0, 1))]
            )
        ).flatmap(st.permutations),
        "nodes": st.permutations(FOUNDED.nodes).map(lambda x: [replace(node, index=i) for i, node in enumerate(x)]),
        "admins": st.permutations((*FOUNDED.admins, b"a" * 32, b"b" * 32)),
        "admins_needed": st.just(2 + len(FOUNDED.admins) // 2),
        "grace_us": st.integers(0, 1),
        "valid_until_us": st.integers(0, 1),
    }
)


def all_that_may(config: Configuration) -> set[tuple[str, str, str, str]]:
    """Return all rights, as nodes judge them. The name "" is a client without a key."""
    table = config.rights_table
    return {
        (name, role, space, prefix)
        for name in (*NAMED, "w3", "")
        for role in RIGHT_ROLES
        for space in "ab"
        for prefix in PREFIXES
        if table.may(key_of(name).public if name else b"", role, space.encode(), prefix.encode())
    }


@settings(max_examples=200, deadline=None)
@given(access, access)
def test_the_summary_of_changed_rights_matches_the_nodes_checks(one: dict[str, Any], two: dict[str, Any]) -> None:
    before = replace(FOUNDED, **one)
    after = amend.successor_of(before, **two)
    old, new = all_that_may(before), all_that_may(after)
    reach = Reach(after)
    for name in (*NAMED, "*", ""):
        for role in RIGHT_ROLES:
            for prefix in PREFIXES:
                as_nodes = ("w3" if name == "*" else name, role, "a", prefix) in new
                assert reach.covers(Permission(name, role, "a", prefix)) == as_nodes
    lines = right_changes(after, before)
    assert any(" may now " in line for line in lines) == bool(new - old)
    assert any(" may no longer " in line for line in lines) == bool(old - new)


@settings(max_examples=200, deadline=None)
@given(access, access, others, others, st.booleans(), st.booleans())
def test_the_summary_never_calls_two_different_configurations_the_same(
    one: dict[str, Any], two: dict[str, Any], rest: dict[str, Any], new_rest: dict[str, Any], same: bool, alike: bool
) -> None:
    """If two configurations differ at all, even in the order of a list, the summary says so.

    The administrator signs another digest, and has to know that.
    """
    before = replace(FOUNDED, **_tuples(one | rest))
    after = amend.successor_of(before, **_tuples((one if same else two) | (rest if alike else new_rest)))
    is_same = replace(after, epoch=before.epoch, previous=before.previous) == before
    assert (changes(after, before) == ()) == is_same


def _tuples(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()}


CLOSED = replace(
    FOUNDED,
    namespaces=(NamespaceInfo("a", writers=("w1",), readers=()), NamespaceInfo("b")),
    rights=(RightInfo(("w1", "w2"), "a", ("read", "write"), "x/"), RightInfo(("w2",), "b", ("admin",))),
)


@pytest.mark.parametrize(
    ("after", "lines"),
    [
        (amend.set_limits(CLOSED, "w1", {"keys_max": 5}), ["limits of w1: keys_max none -> 5"]),
        (amend.add_right(CLOSED, RightInfo(("w2",), "a", ("delete",), "x/")), ["w2 may now delete in a/x/"]),
        (amend.add_right(CLOSED, RightInfo(("w2",), "a", ("read",), "y, b")), ["w2 may now read in 'a/y, b'"]),
        (
            amend.remove_right(CLOSED, RightInfo(("w2",), "a", ("write",), "x/")),
            ["w2 may no longer write in a/x/"],
        ),
        (
            amend.remove_right(CLOSED, RightInfo(("w2",), "b", ("admin",))),
            [
                "w2 may no longer exceed limits (admin) in b",
                "w2 may read, write, delete in b as before, but only through other rights",
            ],
        ),
        (amend.set_readers(CLOSED, "a", ["w1"]), ["w1 may now read in a"]),
        (
            amend.add_right(CLOSED, RightInfo(("w1",), "b", ("read",))),
            ["w1 may read in b as before, and also through this right"],
        ),
        (
            amend.remove_right(CLOSED, RightInfo(("w1",), "a", ("read",), "x/")),
            ["w1 may no longer read in a/x/"],
        ),
        (
            amend.retire_writer(CLOSED, "w2"),
            [
                f"writer w2 ({key_of('w2').public.hex()[:16]}) may no longer write; its entries stay valid",
                "w2 may no longer read, write in a/x/",
                "w2 may no longer write, delete, exceed limits (admin) in b",
                "w2 may read in b as before, but only through other rights",
            ],
        ),
        (
            amend.set_writers(CLOSED, "a", []),
            ["w1 may no longer write in a; still may: w1 in a/x/", "w1 may no longer delete in a"],
        ),
        (
            amend.set_writers(CLOSED, "b", ["w1"]),
            ["every writer may no longer write, delete in b; still may: w1, w2"],
        ),
        (
            amend.successor_of(CLOSED, namespaces=(*CLOSED.namespaces, NamespaceInfo("c", mode="primary", writers=()))),
            ["namespace c is new: type register, mode primary", "anyone at all may now read in c"],
        ),
        (
            amend.successor_of(CLOSED, rights=CLOSED.rights[::-1]),
            ["the list of rights changes, but nobody gains or loses a permission"],
        ),
    ],
)
def test_each_change_of_rights_and_limits_says_exactly_what_changes(after: Configuration, lines: list[str]) -> None:
    assert list(changes(after, CLOSED)) == lines


def test_removing_a_right_is_refused_if_the_writer_would_keep_it_in_another_way() -> None:
    """Removing a right is refused if the writer would still have the right in another way.

    An administrator who removes a right wants it to be gone.
    """
    for right, says in (
        (RightInfo(("w1",), "a", ("write",), "x/"), "as one of the writers of a; quorumcache admin set-writers"),
        (RightInfo(("w2",), "a", ("read",), "x/y"), r"by the right w1\+w2:read\+write:a/x/; "),
        (RightInfo(("w2",), "b", ("read",)), "could still"),
        (RightInfo(("w2",), "a", ("delete",), "x/"), "has no right to delete in a/x/"),
    ):
        with pytest.raises(ConfigurationError, match=says):
            amend.remove_right(CLOSED, right)


def test_rights_are_listed_by_place_and_equal_rights_are_grouped() -> None:
    assert rights_text(CLOSED) == [
        "w1 may write, delete in a",
        "w1, w2 may read, write in a/x/",
        "anyone at all may read in b",
        "every writer may write, delete in b",
        "w2 may read, write, delete, exceed limits (admin) in b",
    ]
