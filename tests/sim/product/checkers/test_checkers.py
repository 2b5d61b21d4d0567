"""The checkers of the product's simulator accept correct histories and refuse wrong ones."""

import pytest

from sim.base.clock import START_US, World
from sim.base.patches import Patches
from sim.product.checkers.history import NEVER, Call, unexplained
from sim.product.checkers.registers import Registers
from sim.product.plan import plan_of
from sim.product.report import Report, Result
from sim.product.world.gateways import words
from sim.product.world.stage import Stage

S = 1_000_000


def call(text: str, start_s: int, *replies: object) -> Call:
    """Return a call that takes half a second, or an open one if it has no replies."""
    commands = [words(*command.split()) for command in text.split(";")]
    return Call(commands, start_s * S, start_s * S + S // 2 if replies else NEVER, replies or None)


def test_a_job_that_is_popped_twice_is_not_linearizable() -> None:
    history = [call("RPUSH q a", 1, 1), call("LPOP q", 2, b"a")]
    assert unexplained([*history, call("LPOP q", 3, None)]) == ""
    assert "no order explains LPOP q" in unexplained([*history, call("LPOP q", 3, b"a")])


def test_a_call_without_a_reply_takes_effect_late_or_never_but_not_twice() -> None:
    history = [call("RPUSH q a", 1), call("LLEN q", 2, 0)]
    assert [unexplained([*history, call("LLEN q", 3, size)]) == "" for size in (0, 1, 2)] == [True, True, False]


def test_many_pushes_without_a_reply_get_a_verdict() -> None:
    items = [f"item{number * 5 % 14}" for number in range(14)]
    history = [call(f"RPUSH q {item}", 1) for item in sorted(items)]
    assert unexplained([*history, call("LRANGE q 0 -1", 2, tuple(map(str.encode, items)))]) == ""


def test_a_refused_call_has_no_effect() -> None:
    refused = call("RPUSH q a", 1)
    refused.is_refused = True
    assert unexplained([refused, call("LLEN q", 2, 1)])


def test_half_a_transaction_is_not_linearizable() -> None:
    assert unexplained([call("INCRBY a -1; INCRBY b 1", 1), call("GET a; GET b", 2, b"-1", None)])


def test_a_key_expires_neither_early_nor_late() -> None:
    history = [call("RPUSH q a; PEXPIREAT q 5000", 1, 1, 1)]
    assert unexplained([*history, call("LLEN q", 3, 1), call("LLEN q", 6, 0)]) == ""
    assert unexplained([*history, call("LLEN q", 3, 0)])
    assert unexplained([*history, call("LLEN q", 6, 1)])


def test_an_evicted_key_is_missing_as_a_whole_and_does_not_return() -> None:
    history = [call("RPUSH q a b", 1, 2), call("LLEN q", 2, 0)]
    assert unexplained(history)
    assert unexplained(history, may_evict=True) == ""
    assert unexplained([*history, call("LLEN q", 3, 2)], may_evict=True)
    assert unexplained([history[0], call("LLEN q", 2, 1)], may_evict=True)


def test_a_field_expires_neither_early_nor_late() -> None:
    history = [call("HSET h a 1 b 2; HPEXPIREAT h 5000 FIELDS 1 a", 1, 2, (1,))]
    assert unexplained([*history, call("HLEN h", 3, 2), call("HLEN h", 6, 1)]) == ""
    assert unexplained([*history, call("HLEN h", 3, 1)])
    assert unexplained([*history, call("HLEN h", 6, 2)])


def test_a_group_gets_each_entry_of_a_stream_once() -> None:
    read, reply = "XREADGROUP GROUP g ann COUNT 5 STREAMS s >", ((b"s", ((b"1-0", (b"f", b"v")),)),)
    history = [call("XGROUP CREATE s g 0 MKSTREAM; XADD s 1-0 f v", 1, b"OK", b"1-0"), call(read, 2, reply)]
    assert unexplained([*history, call(read, 3, None), call("XACK s g 1-0", 4, 1)]) == ""
    assert unexplained([*history, call(read, 3, reply)])


@pytest.mark.parametrize("found", [None, b"old", b"new"])
def test_a_plain_key_may_be_neither_lost_nor_outdated(found: bytes | None) -> None:
    world, result = World(0), Result(0, "")
    registers = Registers(Stage(world, plan_of(0), Report(world, result, None), Patches()), "key")
    for at_s, value in ((2, b"old"), (3, b"new")):
        world.now_us = START_US + at_s * S
        with registers.writing({"name": value}, "writer"):
            world.now_us += 1
    world.now_us = START_US + 6 * S
    registers.note_read(["name"], {"name": found}, world.now_us, "reader")
    assert (registers.problem() == "") == (found == b"new")


def test_no_event_depends_on_the_name_of_a_temporary_directory() -> None:
    world, lines = World(0), []
    stage = Stage(world, plan_of(0), Report(world, Result(0, ""), lines.append), Patches())
    for _ in range(2):
        stage.report.event(f"no agent at {stage.directory() / 'agent.sock'}")
    stage.end()
    assert lines[0] == lines[1]
