"""The keys of a run, with all that happened to them."""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final, NamedTuple

from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.values.arguments import key_bytes
from quorumcache.redis_store.records import HIDDEN
from sim.product.checkers.history import NEVER
from sim.product.whole.model import Life, Span, Step, unexplained
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways

#: The namespaces in addition to those of every `Cluster`.
MORE_SPACES: Final = (
    NamespaceInfo("siblings", type="siblings"),
    NamespaceInfo("secret", encryption="client"),
    NamespaceInfo("locks", type="exact"),
    NamespaceInfo("guarded", writers=("app",), readers=("app",)),
    NamespaceInfo("loaded-default"),
    NamespaceInfo("loaded-exact", type="exact"),
    NamespaceInfo("tagged-default"),
    NamespaceInfo("tagged-secret", encryption="client"),
)
#: The namespaces of the model.
VALUES: Final = ("default", "exact", "secret")
NAMED: Final = ("sets", "maps")
COLLECTIONS: Final = ("counters", *NAMED, "siblings")
LIFE_CHANCES: Final = ((0.0, 0.0), (0.0, 0.4), (0.1, 0.4), (0.4, 0.4))
#: Each key of the model begins with this.
KEY_START: Final = "k"
QUEUE_START: Final = "queue"
#: One key is the prefix of another, and one is not ASCII.
_ENDINGS: Final = ("a", "ab", "é")
#: A family rests after so many calls, or with so many writes that have not ended. Both make the search longer.
_CALLS_MAX: Final = 60
_OPEN_MAX: Final = 7


class Write(NamedTuple):
    """A step that writes some fields of a key, or without `names` the whole key."""

    step: Step
    names: tuple[Any, ...] = ()
    #: Whether the step changes the key in any state, so that a watch has to report it.
    is_news: bool = False


@dataclass(eq=False)
class Key:
    """A key. Exact keys of one family share their `steps`, because transactions connect them."""

    space: str
    name: str
    steps: list[Step]
    writes: list[Write] = field(default_factory=list)
    #: The amounts of a counter, the contexts of siblings, or the contents of other keys.
    known: list[Any] = field(default_factory=list)
    tokens: list[tuple[Span, int]] = field(default_factory=list)
    #: The times to live that may end a key with fields during the run.
    lives: list[Life] = field(default_factory=list)
    #: The fields that a writer has written which is then revoked.
    of_partner: set[Any] = field(default_factory=set)
    #: The deferred writes of the last holder of the key's lock, and the time until which it was promised the lock.
    guarded: tuple[list[Step], int] = ([], 0)

    def note_life(self, life: Life) -> None:
        """Note a time to live that the key may get."""
        if life.is_short:
            self.lives.append(life)


class Family:
    """A few keys with a common prefix. A busy key hides a loss, so users soon go on to the next family."""

    def __init__(self, space: str, number: int) -> None:
        self.space = space
        self.prefix = f"{KEY_START}{number}:"
        self.calls_count = 0
        #: By tag or tagged key: the number that its latest finished invalidation drew at its start (see tags.py).
        self.invalidated: defaultdict[str, int] = defaultdict(int)
        shared = list[Step]()
        self.keys = [Key(space, self.prefix + each, shared if space == "exact" else []) for each in _ENDINGS]

    @property
    def is_spent(self) -> bool:
        """Whether users should leave these keys alone."""
        open_steps = {x.step for key in self.keys for x in key.writes if x.step.span.end_us == NEVER}
        return self.calls_count >= _CALLS_MAX or len(open_steps) >= _OPEN_MAX


@dataclass
class Claim:
    """A time for which `Lock.left` told a holder that it certainly has the lock."""

    holder: int
    token: int
    span: Span


class Records:
    """All that the users of one run share."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        #: The agent of each key.
        self.agents: dict[str, SimulatedAgent] = {}
        self.stage = cluster.stage
        self.draw = draw = self.stage.world.random("actions")
        self.numbers = count(1)
        self.families: list[Family] = []
        #: By the name of a lock.
        self.claims: defaultdict[str, list[Claim]] = defaultdict(list)
        #: A second cluster, which has no faults and is not modelled.
        self.apart: Cluster | None = None
        #: They start with the first command.
        self.gateways: Gateways | None = None
        #: The names of the keys with which programs may write.
        self.writers = ["app", "leaked"]
        #: By the name of a program's process: the name of its key.
        self.program_writers: dict[str, str] = {}
        #: The chance that a value needs pages.
        self.large_chance = 0.6 if self.stage.plan.focus == "large" else draw.choice((0, 0.1, 0.3))
        #: The chances that a time to live ends within the run, and else that it ends later.
        self.expiry_chance, self.long_life_chance = draw.choice(LIFE_CHANCES)
        self.current: dict[str, Family] = {}

    def family(self, space: str) -> Family:
        """Return the family that users of `space` work on."""
        is_over = space not in self.current or self.current[space].is_spent
        return self.new_family(space) if is_over else self.current[space]

    def new_family(self, space: str) -> Family:
        """Let the users of `space` go on to keys that do not exist yet."""
        if space in self.current:
            self.check(self.current[space])  # A run that has found a bug need not go on.
        self.current[space] = Family(space, next(self.numbers))
        self.families.append(self.current[space])
        return self.current[space]

    def keys_of(self, space: str) -> list[Key]:
        """Return all keys of a namespace so far."""
        return [key for family in self.families if family.space == space for key in family.keys]

    def is_of_gateway(self, name: str | bytes) -> bool:
        """Return whether a key is a queue or one of a gateway's own records. Python lists and watches these too."""
        return self.gateways is not None and key_bytes(name).startswith((*HIDDEN, QUEUE_START.encode()))

    def last_setbacks_us(self) -> dict[str, int]:
        """Return for each writer when one of its processes was last killed, or failed to free pages."""
        writers = self.program_writers | {agent.process.name: writer for writer, agent in self.agents.items()}
        writers |= self.gateways.writers if self.gateways else {}
        in_order = sorted(self.stage.report.setbacks_us.items(), key=lambda item: item[1])
        return {writers[name]: at_us for name, at_us in in_order if name in writers}

    def expect(self, is_right: object, text: str, checker: str = "results") -> None:
        """Give a verdict. `text` describes the violation."""
        self.stage.report.verdict(checker, "" if is_right else text)

    def check(self, *families: Family) -> None:
        """Give the verdicts on the steps so far: those of `families`, or else all."""
        for steps in {id(key.steps): key.steps for family in families or self.families for key in family.keys}.values():
            if (problem := unexplained(steps)) is None:
                self.stage.report.result.undecided.add("model")
            else:
                self.stage.report.verdict("model", problem)
