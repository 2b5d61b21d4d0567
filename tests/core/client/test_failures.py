"""A failure says in words what happened, and what to do next."""

import re
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.client.failures import commit_refusal_text, refusal_text, rejection_text, summary_of
from quorumcache.core.client.outcome import Failed, Written
from tests.core.node.upkeep import test_stranded_keys as stranded
from tests.support.cluster import Client, slot
from tests.support.fields import cluster_of, configuration, delete_key, put, slot_at
from tests.support.group import Group
from tests.support.steps import finish


def test_each_code_has_words_of_its_own() -> None:
    texts = [refusal_text("n0", code) for code in m.BALLOT_CODES]
    texts += [rejection_text("n0", m.Reject(1, 0, code, "")) for code in (*m.REJECTIONS, 99)]
    assert len(set(texts)) == len(texts)
    texts += [commit_refusal_text("n0", code) for code in range(256)]
    assert not re.search("[A-Z_]", "".join(texts))
    assert summary_of({}, 3, configuration()) == "3 of 4 nodes answered, but too few accepted the write"


@pytest.mark.parametrize("is_field", [False, True])
@pytest.mark.parametrize(
    ("lost", "start", "end"),
    [
        (m.Prepare, "nothing was written: ", ". It is safe to try again"),
        (m.Commit, "the write was sent but not confirmed: ", ". Retry it only if that does no harm"),
    ],
)
def test_a_failed_write_says_what_to_do(lost: type[m.Request], start: str, end: str, is_field: bool) -> None:
    cluster = cluster_of()
    for node in (0, 1):
        cluster.lies[node] = lambda request, reply: None if isinstance(request, lost) else reply
    client = cluster.client()
    token = put(client, "map", b"name") if is_field else client.write("k", b"v")
    cluster.advance(2 * cluster.configuration.op_time_us)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.detail.startswith(start)
    assert outcome.detail.endswith(end)
    assert outcome.detail.count(start) == outcome.detail.count("try again") + outcome.detail.count("Retry it") == 1


def failure_of_write(client: Client) -> Failed:
    outcome = finish(client, put(client, "set", b"next"))
    assert isinstance(outcome, Failed)
    return outcome


@pytest.mark.parametrize("knows_key", [False, True])
@pytest.mark.parametrize(
    ("split", "sides"),
    [
        (stranded._below_the_floor, "it is on n0, n1; it is not on n2"),
        (stranded._with_a_late_base, "it is on n0, n1; a later creation of it is on n2"),
    ],
)
def test_a_write_of_a_split_key_names_the_nodes_and_the_cures(
    split: Callable[[], Group], sides: str, knows_key: bool
) -> None:
    group = split()
    group.down = {stranded.Z}
    client = group.writer if knows_key else group.client("w2")
    detail = failure_of_write(client).detail
    assert detail.startswith(f"nothing was written: the nodes disagree about the key ({sides}; n3 did not answer)")
    assert "Start the nodes that are down, replace a node that lies, or delete the key" in detail
    assert "safe to try again" not in detail
    group.live(10)
    assert isinstance(finish(client, delete_key(client, "set")), Written)
    assert isinstance(finish(client, put(client, "set", b"again")), Written)


@pytest.mark.parametrize("is_field", [False, True])
def test_a_failed_read_names_the_silent_node_and_the_liar(is_field: bool) -> None:
    cluster = cluster_of()
    client = cluster.client()
    finish(client, put(client, "map", b"name", b"v") if is_field else client.write("k", b"v"))

    def forge(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.ReadReply):
            return replace(reply, digests=bytes(each ^ 1 for each in reply.digests))
        if isinstance(reply, m.ReadFullReply):
            forged = [replace(each, entry=replace(each.entry, salted=b"forged" * 4)) for each in reply.answers]
            return replace(reply, answers=[] if is_field else forged)
        return reply

    cluster.down, cluster.lies[3] = {0}, forge
    reader, token = cluster.client(), object()
    reader.core.read(slot_at("map", b"name") if is_field else slot("k"), token)
    outcome = finish(reader, token)
    assert isinstance(outcome, Failed)
    assert outcome.detail.startswith(
        "only 2 of 4 nodes gave a valid answer in time, and 3 are needed; n3 sent an invalid answer; n0 did not answer"
    )
