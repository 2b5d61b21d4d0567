"""A failure says in words what happened, and what to do next."""

from __future__ import annotations

import re

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.failures import commit_refusal_text, refusal_text, rejection_text, summary_of
from quorumcache.core.client.outcome import Failed
from tests.support.fields import cluster_of, configuration, put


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
