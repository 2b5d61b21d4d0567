"""The queue of slots that a node has to ask its group about. upkeep/questions.py works it off."""

from collections import Counter, OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import Final, Literal

from quorumcache.core.config import Configuration

#: Peers may have dropped the key (§8, rule 11); its entry needs holders (§9); it is exact, and nodes differ (§17);
#: it is absent, and clients use it (§8, rule 13); peers may have an end that the node has promised (rule 15);
#: its lock needs holders (§9).
Topic = Literal["leftover", "orphan", "dispute", "used", "end", "lock"]
#: The sources of slots, beside the indices of peers. A client's slots go first, because it waits for the result.
ITSELF, CLIENT = -1, -2
#: For each topic, the most bytes of slots that wait. The node itself and clients each get this much. Peers get equal
#: parts of it, so that a liar cannot crowd out the others. Further slots are found again later.
WAITING_BYTES_MAX: Final = 4 << 20
#: The memory and the work for one slot beside its own bytes.
SUSPECT_BYTES: Final = 128


class Suspects:
    """The slots that wait or are being asked about, each with a topic. `on_work` is called when one is added."""

    __slots__ = ("_configuration", "_known", "_waiting", "_waiting_bytes", "on_work")

    def __init__(self, configuration: Configuration) -> None:
        self.on_work: Callable[[], None] = lambda: None
        self._configuration = configuration
        self._known: set[tuple[Topic, bytes]] = set()
        #: Topic -> the id of a group -> slot -> source. Groups take turns.
        self._waiting: dict[Topic, OrderedDict[bytes, OrderedDict[bytes, int]]] = {}
        self._waiting_bytes: Counter[tuple[Topic, int]] = Counter()

    def __bool__(self) -> bool:
        return bool(self._known)

    def has(self, topic: Topic, slot: bytes) -> bool:
        """Return whether `slot` waits, or its question has not ended."""
        return (topic, slot) in self._known

    def add(self, topic: Topic, slot: bytes, source: int = ITSELF) -> bool:
        """Let `slot` wait, unless the queue has it. Return False if too many slots of `source` are waiting."""
        groups = self._waiting.setdefault(topic, OrderedDict())
        group_id = self._configuration.group_of(slot).id
        if not self.has(topic, slot):
            sharing_count = 1 if source in (ITSELF, CLIENT) else len(self._configuration.nodes) - 1
            if self._waiting_bytes[topic, source] * sharing_count >= WAITING_BYTES_MAX:
                return False
            self._known.add((topic, slot))
            self._waiting_bytes[topic, source] += len(slot) + SUSPECT_BYTES
            groups.setdefault(group_id, OrderedDict())[slot] = source
            self.on_work()
        if source == CLIENT and slot in groups.get(group_id, ()):
            groups.move_to_end(group_id, last=False)
            groups[group_id].move_to_end(slot, last=False)
        return True

    def take(self, topic: Topic, count_max: int) -> list[bytes]:
        """Return the next waiting slots, which belong to one group. Call `end` for each when its question has ended."""
        if not (groups := self._waiting.get(topic)):
            return []
        group_id, waiting = groups.popitem(last=False)
        slots = list(islice(waiting, count_max))
        for slot in slots:
            self._waiting_bytes[topic, waiting.pop(slot)] -= len(slot) + SUSPECT_BYTES
        if waiting:
            groups[group_id] = waiting
        return slots

    def end(self, topic: Topic, slot: bytes) -> None:
        """Let a slot from `take` be added again."""
        self._known.remove((topic, slot))
