"""Listens to the reader during one read, and says what each node answered and how that counted."""

import math
from collections import Counter
from contextlib import suppress
from typing import Final, NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.model import ABSENT_DIGEST, Malformed
from sim.base.patches import Patches
from sim.lab.keys import NOTHING, Key
from sim.machines.nodes import NodeProgram
from sim.programs.lying import ProgramLiar

AGREES: Final = "agrees"
OUTVOTED: Final = "outvoted"
REJECTED: Final = "rejected"
REPAIRED: Final = "repaired"
#: An answer is late if it comes this long after the read has ended.
_LATE_US: Final = 100_000


class Answer(NamedTuple):
    """A node's first answer to a read.

    `value` is the value that its hash stands for, or None if there is none. `flaw` is "forged", "old", "late"
    and the like, or empty. `verdict` is "agrees", "outvoted", "rejected", "repaired", or empty if the answer
    decided nothing.
    """

    value: str | None
    flaw: str
    verdict: str = ""


class Vote(NamedTuple):
    """One read. `result` is its value in words, or the name of its error. `right` is what the writers were promised."""

    answers: dict[str, Answer]
    result: str
    has_failed: bool
    is_wrong: bool
    right: str
    #: One sentence on how the reader came to its result.
    reason: str


class Meanings:
    """The value behind each hash of one key, because most nodes answer with only a hash."""

    def __init__(self, key: Key, slot: bytes, liars: dict[str, ProgramLiar]) -> None:
        self.key = key
        self.slot = slot
        self._liars = liars
        self.values = {ABSENT_DIGEST: NOTHING}
        #: The hashes of all that some node has really held.
        self.genuine = {ABSENT_DIGEST}

    def learn(self, program: NodeProgram) -> str:
        """Note what a node holds, and what it would show. Return the value that it holds."""
        node = program.node
        liar = self._liars[program.process.name]
        request = m.Read(1, node.configuration.digest, [self.slot], 0, 1)
        honest = node.handle(request, program.process.world.now_us + program.process.offset_us)
        assert isinstance(honest, m.ReadReply)
        # The node may have held its oldest value only between two writes of one collision.
        oldest = liar.stale.twist(node, request, honest)
        self.genuine.update(reply.digests for reply in (honest, oldest) if isinstance(reply, m.ReadReply))
        for reply in (honest, oldest, liar.preview(node, request, honest)):
            if isinstance(reply, m.ReadReply) and reply.values[0] and reply.digests not in self.values:
                with suppress(Malformed):  # The lie "wrong-answers" sends the value of another kind of key.
                    self.values[reply.digests] = self.key.words_of(reply.values[1])
        return self.values.get(honest.digests, NOTHING)


class Listener:
    """Notes the messages of the next read of `reader`, for as long as `patches` last."""

    def __init__(
        self, reader: Coordinator, nodes: dict[str, NodeProgram], meanings: Meanings, patches: Patches
    ) -> None:
        self._nodes = nodes
        self._meanings = meanings
        self._quorum = reader.configuration.q
        self._verifies = reader.verifies
        self._request_id: int | None = None
        self._asked_for_value: set[str] = set()
        self._replies: dict[str, tuple[m.Reply, int]] = {}
        self._has_read_in_full = False
        #: The requests that write an entry back, and when each node has confirmed one.
        self._repair_ids: set[int] = set()
        self._repaired_us: dict[str, int] = {}
        names = list(nodes)
        send = reader.send
        receive = reader.receive

        def note_request(targets: tuple[int, ...], request: m.Request) -> None:
            self._note_request([names[target] for target in targets], request)
            send(targets, request)

        def note_reply(source: int, reply: m.Reply, now_us: int) -> None:
            if reply.id == self._request_id:
                program = nodes[names[source]]
                self._replies.setdefault(names[source], (reply, program.process.world.now_us))
                meanings.learn(program)
            elif reply.id in self._repair_ids and isinstance(reply, m.CommitReply):
                self._repaired_us.setdefault(names[source], nodes[names[source]].process.world.now_us)
            receive(source, reply, now_us)

        patches.set(reader, "send", note_request)
        patches.set(reader, "receive", note_reply)
        for program in nodes.values():
            meanings.learn(program)

    def vote(self, result: str, has_failed: bool, ended_us: int) -> Vote:
        """Return the answers to the read, which ended with `result` at the true time `ended_us`."""
        key = self._meanings.key
        digests = {name: reply.digests for name, (reply, _) in self._replies.items() if isinstance(reply, m.ReadReply)}
        leader, count = next(iter(Counter(digests.values()).most_common(1)), (b"", 0))
        has_won = count >= self._quorum and not has_failed and self._meanings.values.get(leader) == result
        answers = {name: self._answer_of(name, ended_us) for name in self._nodes}
        for name, digest in digests.items():
            if has_won and answers[name].flaw != "late":
                answers[name] = answers[name]._replace(verdict=AGREES if digest == leader else OUTVOTED)
            elif answers[name].flaw == "forged" and (self._verifies or self._has_read_in_full):
                answers[name] = answers[name]._replace(verdict=REJECTED)
        if not (has_won or has_failed):
            answers = {name: self._after_full_read(name, answer, result, ended_us) for name, answer in answers.items()}
        is_wrong = not has_failed and not key.allows(result)
        return Vote(answers, result, has_failed, is_wrong, key.right, self._reason(answers, has_won, has_failed))

    def _after_full_read(self, name: str, answer: Answer, result: str, ended_us: int) -> Answer:
        """Return `answer` with its part in the quorum: the node had the result, or has confirmed its repair."""
        if answer.value == result and answer.flaw not in ("late", "forged"):
            return answer._replace(verdict=AGREES)
        if self._repaired_us.get(name, math.inf) <= ended_us + _LATE_US:
            return answer._replace(verdict=REPAIRED)
        return answer

    def _note_request(self, targets: list[str], request: m.Request) -> None:
        if isinstance(request, m.Commit):
            self._repair_ids.add(request.id)
        if self._meanings.slot not in m.slots_read_by(request):
            return
        if isinstance(request, m.ReadFull | m.Outline):
            self._has_read_in_full = True
        elif isinstance(request, m.Read) and self._request_id in (None, request.id):
            self._request_id = request.id
            self._asked_for_value.update(targets if request.values_to else ())

    def _answer_of(self, name: str, ended_us: int) -> Answer:
        if name not in self._replies:
            return Answer(None, "no answer")
        (reply, arrived_us), meanings = self._replies[name], self._meanings
        if not isinstance(reply, m.ReadReply):
            return Answer(None, "refuses" if isinstance(reply, m.Reject) else "nonsense")
        if (value := meanings.values.get(reply.digests)) is None:
            return Answer(None, "an unknown hash")
        flaws = {
            "forged": reply.digests not in meanings.genuine,
            "old": value != NOTHING and not meanings.key.allows(value),
            "late": arrived_us > ended_us + _LATE_US,
            "hash only": name in self._asked_for_value and value != NOTHING and not any(reply.values),
        }
        return Answer(value, next((flaw for flaw, applies in flaws.items() if applies), ""))

    def _reason(self, answers: dict[str, Answer], has_won: bool, has_failed: bool) -> str:
        verdicts = Counter(answer.verdict for answer in answers.values())
        if has_won:
            losers = [name for name, answer in answers.items() if answer.verdict == OUTVOTED]
            return f"{verdicts[AGREES]} of {len(answers)} nodes agree" + (
                f", and outvote {' and '.join(losers)}." if losers else "."
            )
        if repaired := [name for name, answer in answers.items() if answer.verdict == REPAIRED]:
            return f"Too few agree. The reader checks signatures, and repairs {', '.join(repaired)}."
        if not has_failed:
            return "Too few answers agree, so the reader compares the signed entries."
        if verdicts[REJECTED]:
            return "The reader rejects what no writer has signed. Too few answers are left."
        return f"Fewer than {self._quorum} nodes give an answer that the reader can use."
