"""§8, rule 9: one bounded queue of questions, in which only first and timely answers count."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.node.lifecycle.jobs import QuestionsJob
from quorumcache.core.node.store import suspects
from quorumcache.core.node.upkeep.budget import Budget
from quorumcache.core.node.upkeep.questions import LARGE_QUESTIONS_MAX, Questions
from tests.core.node.upkeep.exact.test_obsolete_entries import A, B, C, Group, S, Z
from tests.support.exact import Hand, lock_slot


def asking(group: Group, *keys: str, bytes_per_s: int = 1 << 20) -> Questions:
    for key in keys:
        group.nodes[Z].suspects.add("dispute", lock_slot(key), A)
    questions = Questions(group.nodes[Z], Budget(bytes_per_s, group.now_us), first_id=0)
    questions.wake(group.now_us)
    return questions


def missed_by_z() -> Group:
    group = Group()
    write = Hand(group.configuration, group.now_us)
    group.answer(Z, write.lock())
    for index in (A, B, C):
        group.answer(index, write.commit())
    return group


def test_rounds_bring_a_locked_entry_whose_commit_was_lost() -> None:
    group = missed_by_z()
    group.live(10)
    assert group.holders() == {A, B, C, Z}


@pytest.mark.parametrize(("peers", "late_us", "fetches"), [((A, B, C), 0, 1), ((A, A, B), 0, 0), ((A, B, C), 5 * S, 0)])
def test_only_first_and_timely_answers_count(peers: tuple[int, ...], late_us: int, fetches: int) -> None:
    questions = asking(group := missed_by_z(), "k")
    for peer in peers:
        questions.receive(peer, group.answer(peer, questions.outbox[0][1]), group.now_us + late_us)
    questions.wake(group.now_us + 5 * S)
    assert sum(isinstance(request, m.ReadFull) for _, request in questions.outbox) == fetches
    questions.wake(group.now_us + 10 * S)
    assert not group.nodes[Z].suspects
    assert not group.instances(Z).untouched


def test_a_peer_that_returns_gets_only_open_questions() -> None:
    questions = asking(group := missed_by_z(), "k")
    job, request = QuestionsJob(questions, [A, B, C], group.now_us), questions.outbox[0][1]
    assert job.is_wanted(request.id)
    questions.wake(group.now_us + 10 * S)
    assert not job.is_wanted(request.id)


def test_a_full_share_keeps_out_no_other_source_and_clients_go_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suspects, "WAITING_BYTES_MAX", 1)
    queue, (a, b, c) = Group().nodes[Z].suspects, map(lock_slot, "abc")
    added = [queue.add("orphan", *each) for each in ((a, A), (b, A), (b, B), (c, suspects.CLIENT))]
    assert (added, queue.take("orphan", 8)) == ([True, False, True, True], [c, a, b])
    assert queue.add("orphan", lock_slot("d"), A)


def test_only_urgent_questions_pass_an_empty_budget() -> None:
    group = Group()
    group.nodes[Z].suspects.add("orphan", lock_slot())
    assert {type(request) for _, request in asking(group, "k", bytes_per_s=0).outbox} == {m.ReadFull}


def test_few_questions_ask_for_whole_pages() -> None:
    group = Group()
    questions = asking(group, *"abcdefgh")
    for peer in (A, B, C):
        group.instances(peer).silent.add(0)
        questions.receive(peer, group.answer(peer, questions.outbox[0][1]), group.now_us)
    questions.wake(group.now_us)
    assert sum(isinstance(request, m.ExactReport) for _, request in questions.outbox) == 3 * LARGE_QUESTIONS_MAX
