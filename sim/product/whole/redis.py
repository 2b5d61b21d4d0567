"""Redis commands on the keys that Python programs use too: alone, in pipelines, and in transactions.

Database 0 has the exact namespace, and database 1 the plain one with the maps and sets.
"""

import asyncio
import math
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from quorumcache.core.config.first import READER_NAME
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.redis_store.database import DatabaseNames
from sim.product.whole import collections
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.failures import UNCERTAIN_MISSES
from sim.product.whole.model import FOR_EVER, Effect, Life, Step, Value
from sim.product.whole.records import NAMED, QUEUE_START, Key, Write
from sim.product.whole.values import may_have_pages
from sim.product.world.gateways import Error, Gateways, Words, words
from sim.product.world.stage import Died

ACTIONS: Final = Actions()
_DATABASES: Final = {
    0: DatabaseNames("exact"),
    1: DatabaseNames("default", "maps", "sets"),
    2: DatabaseNames("loaded-exact"),
    3: DatabaseNames("loaded-default"),
}


class _Command(NamedTuple):
    """`fits` says whether a reply is right for the key's state before the command."""

    key: Key
    words: Words
    fits: Callable[[Any, Value | None], bool]
    effect: Effect | None = None


async def _send(run: ActionRun, first: Sequence[Words], *later: Sequence[Words], base: int = 0) -> list[Any]:
    """Return the replies of any gateway. That may get SIGTERM meanwhile, and still has to answer."""
    records = run.records
    stage = run.records.stage
    writers = ("app", "app", READER_NAME)
    records.gateways = records.gateways or Gateways(records.cluster, writers, databases=_DATABASES)
    gateway = await records.gateways.pick(READER_NAME if run.program.writer == READER_NAME else "app")
    if stage.is_faulty and run.flip(0.04):
        gateway.process.call_later(run.draw.uniform(0.0001, 8 * stage.plan.latency_us / 1e6), gateway.terminate)
    began_us = run.now_us
    try:
        return (await gateway.call([words("SELECT", base + (run.family.space != "exact")), *first], *later))[1:]
    except Died:
        if first[0][0] in (b"BLPOP", b"BLMOVE") and not gateway.process.is_dead:
            raise Unavailable("in an orderly stop, a blocked command takes no item, and gets no reply") from None
        has_arrived = began_us + 100 <= gateway.terminated_us and not gateway.process.paused_until_us
        run.expect(later or gateway.process.is_dead or not has_arrived, f"an orderly stop drops the reply to {first}")
        raise


async def send_to_loaded(run: ActionRun, *commands: Words) -> None:
    """Send commands to the database of stopped_loaders.py, and raise their errors."""
    for reply in map(_checked, await _send(run, commands, base=2)):
        run.expect(not isinstance(reply, Error), f"{commands} get the reply {reply}")


def _checked(reply: Any) -> Any:
    if isinstance(reply, Error) and reply.startswith(("UNAVAILABLE", "OUTCOMEUNKNOWN")):
        raise (Unavailable if reply.startswith("UNAVAILABLE") else OutcomeUnknown)(reply)
    return reply


def _data(value: Value | None) -> bytes:
    return (value and value.content) or b""


def _is_shown(reply: Any, value: Value | None) -> bool:
    return bool(reply == (value and _data(value)))


def _command(run: ActionRun, key: Key, luck: float) -> _Command:
    """Return a command with random arguments. The same `luck` from 0 to 1 gives the same kind."""
    name = key.name
    content = run.content()
    ttl_s = run.ttl()[1].ttl_s
    life = FOR_EVER if ttl_s == math.inf else Life(run.span, ttl_s)
    expiry = () if life is FOR_EVER else ("PX", round(ttl_s * 1000))
    new = Value(content, life)
    at = run.draw.choice((0, 3, 60, 100))
    by = run.draw.choice((1, -7))

    def kept(old: Value | None, data: bytes) -> Value:
        return Value(data, old.life if old else FOR_EVER)

    def patched(old: Value | None) -> Value:
        return kept(old, _data(old)[:at].ljust(at, b"\0") + b"<>" + _data(old)[at + 2 :])

    def total(old: Value | None) -> int | None:
        is_number = old is None or re.fullmatch(rb"0|-?[1-9]\d{0,17}", _data(old))
        return int(_data(old) or 0) + by if is_number else None

    def counted(old: Value | None) -> Value | None:
        return old if (number := total(old)) is None else kept(old, b"%d" % number)

    def has_left(reply: Any, old: Value | None) -> bool:
        return run.has_left({-2: None, -1: math.inf}.get(reply, reply / 1000), run.span)(old)

    def is_read(reply: Any, old: Value | None) -> bool:
        if isinstance(reply, Error):  # A plain database refuses to read large values.
            return key.space != "exact" and "above 1 MiB" in reply and may_have_pages(old and old.content)
        return _is_shown(reply[0] if isinstance(reply, tuple) else reply, old)

    plain: list[tuple[Any, ...]] = [
        (("GET", name), is_read),
        (("MGET", name), is_read),
        (("SET", name, content, *expiry), lambda reply, old: reply == b"OK", lambda old: new),
        (("SET", name, content, *expiry), lambda reply, old: reply == b"OK", lambda old: new),
        (("DEL", name), lambda reply, old: key.space != "exact" or reply == bool(old), lambda old: None),
        (("PTTL", name), has_left),
    ]
    atomic: list[tuple[Any, ...]] = [
        (("SET", name, content, "NX", *expiry), lambda reply, old: bool(reply) != bool(old), lambda old: old or new),
        (("SET", name, content, "KEEPTTL", "GET"), _is_shown, lambda old: kept(old, content)),
        (("GETDEL", name), _is_shown, lambda old: None),
        (("APPEND", name, b"<>"), lambda n, old: n == len(_data(old)) + 2, lambda old: kept(old, _data(old) + b"<>")),
        (("SETRANGE", name, at, b"<>"), lambda reply, old: reply == len(patched(old).content), patched),
        (("INCRBY", name, by), lambda reply, old: (None if isinstance(reply, Error) else reply) == total(old), counted),
        (("GETEX", name, *(expiry or ["PERSIST"])), _is_shown, lambda old: old and old._replace(life=life)),
    ]
    kinds = plain + atomic * (key.space == "exact")
    given, *rest = kinds[int(luck * len(kinds))]
    return _Command(key, words(*given), *rest)


def _step(run: ActionRun, commands: Sequence[_Command], replies: list[Any]) -> Step:
    """Note commands that take effect at one moment. Their replies count as soon as they are in `replies`."""

    def play(name: str, value: Value | None) -> tuple[bool, Value | None]:
        fits = True
        for at, each in enumerate(commands):
            if each.key.name == name:
                fits &= not replies or each.fits(replies[at], value)
                value = each.effect(value) if each.effect else value
        return fits, value

    step = run.may(commands[0].key, f"gets {[each.words for each in commands]!r:.300}", lambda old: old)
    step.conditions = {each.key.name: lambda old, name=each.key.name: play(name, old)[0] for each in commands}  # type: ignore[misc]
    step.effects = {x.key.name: lambda old, name=x.key.name: play(name, old)[1] for x in commands if x.effect}  # type: ignore[misc]
    blind = (b"SET",) if run.family.space == "exact" else (b"SET", b"DEL")  # docs/reference/loaders.md
    step.overwrites = all(each.words[0] in blind and b"NX" not in each.words for each in commands)
    for each in commands[1:]:
        each.key.writes.append(Write(step))
    return step


@ACTIONS.on("default", "exact", weight=6, place="outside")
async def _pipeline(run: ActionRun) -> None:
    lucks, keys = (run.draw.random(), run.draw.random()), (run.key, run.key, *run.keys)  # Like commands share a batch.
    commands = [
        _command(run, run.draw.choice(keys), luck) for luck in run.draw.choices(lucks, k=run.draw.randint(1, 5))
    ]
    answers: list[list[Any]] = [[] for _ in commands]
    steps = [_step(run, [each], answer) for each, answer in zip(commands, answers, strict=True)]
    counts = run.records.stage.report.result.counts
    errors = list[Exception]()
    misses_count = counts[UNCERTAIN_MISSES]
    replies = await _send(run, [each.words for each in commands])
    run.tell(f"the replies are {replies!r:.300}")
    may_miss = counts[UNCERTAIN_MISSES] > misses_count and not run.is_calm
    for at, step in enumerate(steps):
        step.follows = [x for x, each in zip(steps[:at], commands, strict=False) if each.key is commands[at].key]
        if may_miss and not step.effects and replies[at] in (None, (None,), -2):
            step.conditions = {}  # A gateway passes an uncertain miss on.
        try:
            with run.writing(step):
                answers[at].append(_checked(replies[at]))
        except (Unavailable, OutcomeUnknown) as error:
            errors.append(error)
    if errors:
        raise max(errors, key=lambda error: isinstance(error, OutcomeUnknown))


@ACTIONS.on("exact", weight=2, place="outside")
async def _get(run: ActionRun) -> None:
    reply = _checked((await _send(run, [words("GET", run.key.name)]))[0])
    run.saw(run.key, reply, partial(_is_shown, reply))


@ACTIONS.on("exact", weight=5, place="outside")
async def _transaction(run: ActionRun) -> None:
    """With WATCH, the values that were read before MULTI still hold at EXEC."""

    def holds(key: Key, reply: Any, value: Value | None) -> bool:
        """WATCH of a missing key does not notice that it came and went (docs/gateways/redis.md)."""
        rivals_count = sum(x.step is not step and x.step.span.overlaps(run.span) for x in key.writes)
        return _is_shown(reply, value) or (value is None and rivals_count >= writes_to_come_and_go)

    writes_to_come_and_go = 1 if run.records.expiry_chance else 2
    watched = [_Command(key, words("GET", key.name), partial(holds, key)) for key in run.keys if run.flip(0.7)]
    commands = [
        _command(run, run.draw.choice(run.family.keys), run.draw.random()) for _ in range(run.draw.choice((1, 1, 2, 3)))
    ]
    block = [words("MULTI"), *(each.words for each in commands), words("EXEC")]
    answers = list[Any]()
    with run.writing(step := _step(run, watched + commands, answers)):
        if watched:
            watch = words("WATCH", *(each.key.name for each in watched))
            replies = await _send(run, [watch], [words("MGET", *watch[1:])], block)
        else:
            replies = await _send(run, block)
        run.tell(f"the replies are {replies!r:.300}")
        if _checked(replies[-1]) is None:
            step.effects = {}  # A watched key has changed.
        else:
            answers += [*(replies[1] if watched else ()), *replies[-1]]


@ACTIONS.on("exact", weight=3, place="outside")
async def _hand_over(run: ActionRun) -> None:
    """Jobs arrive while pops wait or time out. No job is handed out twice, and one is lost only with its reply."""
    waiting, taken = (f"{QUEUE_START}{next(run.records.numbers)}" for _ in range(2))
    wait_s = run.draw.uniform(5, 60) * run.records.stage.plan.latency_us / 1e6

    async def reply_to(after_s: float, *command: Any) -> Any:
        await asyncio.sleep(after_s)
        try:
            return _checked((await _send(run, [words(*command)]))[0])
        except (Died, Unavailable, OutcomeUnknown) as error:
            return error

    pops = run.draw.choices((("BLPOP", waiting), ("BLMOVE", waiting, taken, "LEFT", "RIGHT")), k=run.draw.randint(1, 3))
    most = 1 if run.records.stage.plan.focus == "large" else 9  # That focus expects only the pages of values.
    pushes = [[b"job-%d-%012d" % (at, each) for each in range(run.draw.choice((1, 1, most)))] for at in range(2)]
    replies = await asyncio.gather(
        *(reply_to(run.draw.uniform(0, wait_s), "RPUSH", waiting, *jobs) for jobs in pushes),
        *(reply_to(0, *pop, f"{wait_s:.3f}") for pop in pops),
    )
    reads = [words("LRANGE", each, 0, -1) for each in (waiting, taken)]
    found = Counter(chain(*_checked((await _send(run, [words("MULTI"), *reads, words("EXEC")]))[-1])))
    popped = [reply for pop, reply in zip(pops, replies[2:], strict=True) if pop[0] == "BLPOP"]
    found.update(each[1] for each in popped if isinstance(each, tuple))
    sent = Counter(chain(*(jobs for jobs, x in zip(pushes, replies, strict=False) if not isinstance(x, Unavailable))))
    lost = Counter(chain(*(jobs for jobs, x in zip(pushes, replies, strict=False) if isinstance(x, int)))) - found
    is_right = found <= sent and lost.total() <= sum(isinstance(each, Died | OutcomeUnknown) for each in popped)
    run.records.expect(is_right, f"{waiting} has lost {[*lost]} and gained {[*found - sent]}: {replies}", "jobs")


@ACTIONS.on(*NAMED, weight=4, place="outside")
async def _field(run: ActionRun) -> None:
    (name,), key, is_set = collections.some_names(run, 1), run.key, run.family.space == "sets"
    put, remove, get = ("SADD", "SREM", "SISMEMBER") if is_set else ("HSET", "HDEL", "HGET")
    field = name.encode(errors="surrogateescape")
    content = [] if is_set else [run.content()]
    if run.flip(0.4):
        found = _checked((await _send(run, [words(get, key.name, field)]))[0])
        collections.saw_field(
            run, key, name, (bool(found) or MISSING) if is_set else MISSING if found is None else found
        )
    elif run.flip(0.7):
        with run.writing(collections.put_field(run, name, is_set or content[0], FOR_EVER)):
            _checked((await _send(run, [words(put, key.name, field, *content)]))[0])
    else:
        with run.writing(collections.removal(run, name)):
            _checked((await _send(run, [words(remove, key.name, field)]))[0])
