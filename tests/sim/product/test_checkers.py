"""The checkers of the product's simulator accept correct histories and refuse wrong ones."""

from sim.product.gateways import words
from sim.product.history import NEVER, Call, unexplained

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
