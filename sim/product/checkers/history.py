"""Checks that concurrent Redis commands behaved as if one server had run them one at a time (linearizability).

`History` sends commands and records their times and replies. It then searches for an order in which redis_model.py
gives the same replies. The search is that of Wing & Gong, with Lowe's cache of visited states (see
sim/protocol/checkers/linearizability.py).

Clocks differ, so expiry is not one moment. A call may see a key as expired if it ends after the earliest such moment,
and as live if it begins before the latest. Between these moments, one read may thus see the key as expired, and a later
read as live.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from sim.base.clock import START_US
from sim.product.checkers import redis_model as model
from sim.product.plan import CLOCK_SKEW_US
from sim.product.world.gateways import Error, Gateway, Gateways, Words, words
from sim.product.world.stage import HEALING_S_MAX, USER_PATIENCE_S, Died, Stage

NEVER: Final = 1 << 62
_STEPS_MAX: Final = 100_000
_EXPIRY_MARGIN_US: Final = 2 * CLOCK_SKEW_US
#: Runs the commands in ARGV, each of which begins with the number of its words.
_SCRIPT: Final = b"""local replies, at = {}, 1
while ARGV[at] do
  local last = at + ARGV[at]
  replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, last))
  at = last + 1
end
return replies"""

_State = tuple[tuple[bytes, model.Value], ...]


@dataclass
class Call:
    """One atomic step. Without `replies`, it may take effect at any time after its start, or never."""

    commands: Sequence[Words]
    start_us: int
    end_us: int = NEVER
    replies: tuple[Any, ...] | None = None
    #: True if the reply said that nothing was written.
    is_refused: bool = False

    def __str__(self) -> str:
        text = "; ".join(b" ".join(command).decode(errors="backslashreplace") for command in self.commands)
        return f"{text} (sent at {(self.start_us - START_US) / 1e6:.6f}) -> {self.replies}"


class History:
    """The calls on `keys`. No command uses both one of these keys and another key."""

    def __init__(self, stage: Stage, keys: Sequence[bytes]) -> None:
        self.keys = keys
        self.calls: list[Call] = []
        #: If True, a key may vanish at any time.
        self.may_evict = False
        #: If True, the writer may lose its rights during a call.
        self.may_deny = False
        self._stage = stage

    async def send(self, gateway: Gateway, *commands: Words, as_script: bool = False) -> Call:
        """Send one command, or several as one transaction or script. Return when the reply is there or late."""
        call = Call(commands, self._stage.world.now_us)
        self.calls.append(call)
        await asyncio.wait([self._stage.spawn(self._run(gateway, call, as_script))], timeout=USER_PATIENCE_S)
        return call

    async def insist(self, gateways: Gateways, *commands: Words) -> tuple[Any, ...]:
        """Repeat a call until it succeeds, and return its replies. Raises TimeoutError.

        A call that is only slow is not repeated. One with an unknown outcome is, so a write may take effect twice.
        """
        async with asyncio.timeout(HEALING_S_MAX):
            while True:
                gateway = await gateways.pick()
                self.calls.append(call := Call(commands, self._stage.world.now_us))
                await asyncio.wait([self._stage.spawn(self._run(gateway, call, as_script=False))])
                if call.replies is not None:
                    return call.replies
                await asyncio.sleep(0.5)

    async def _run(self, gateway: Gateway, call: Call, as_script: bool) -> None:
        report = self._stage.report
        commands = call.commands
        if as_script:
            arguments = [word for command in commands for word in words(len(command), *command)]
            commands = [words("EVAL", _SCRIPT, len(self.keys), *self.keys, *arguments)]
        elif len(commands) > 1:
            commands = [words("MULTI"), *commands, words("EXEC")]
        report.event(f"{gateway.process.name} <- {'script ' * as_script}{call}", "calls")
        try:
            reply = (await gateway.call(commands))[-1]
        except Died:
            return
        if not isinstance(reply, Error) or reply.startswith(model.ERROR_REPLIES):
            replies = reply if as_script or len(commands) > 1 else (reply,)
            call.replies = tuple(map(model.comparable, call.commands, replies, strict=False))
            call.end_us = self._stage.world.now_us
            report.result.counts["replies"] += 1
        elif reply.startswith("UNAVAILABLE"):
            call.is_refused = True
        elif not (reply.startswith(("OUTCOMEUNKNOWN", "OOM")) or (self.may_deny and reply.startswith("NOPERM"))):
            report.verdict("linearizable", f"{call}: the reply is {reply}")
        sent_s = (call.start_us - START_US) / 1e6
        report.event(f"{gateway.process.name} -> {call.replies or reply!r} for the call of {sent_s:.6f}")

    def check(self, checker: str = "linearizable", more: Sequence[Call] = ()) -> bool:
        """Give the verdict on the calls and `more`. Return whether an order explains them."""
        report = self._stage.report
        problem = unexplained([*self.calls, *more], may_evict=self.may_evict)
        if problem is None:
            report.result.undecided.add(checker)
        else:
            report.verdict(checker, problem)
        return problem == ""


def unexplained(history: Sequence[Call], *, may_evict: bool = False) -> str | None:
    """Return "" if the history is linearizable, or else the problem. Return None if the search takes too long."""
    calls = sorted((call for call in history if call.replies is not None), key=lambda call: call.end_us)
    open_calls = [
        call
        for call in history
        if call.replies is None and not call.is_refused and any(each[0] not in model.READS for each in call.commands)
    ]
    open_calls = _likeliest_last(open_calls, calls)
    # A state of the search has a bit for each call that is ordered, a bit for each open call, and the keys.
    stack: list[tuple[int, int, _State]] = [(0, 0, ())]
    seen: dict[tuple[int, _State], list[int]] = {}
    furthest: tuple[int, _State] = -1, ()
    for _ in range(_STEPS_MAX):
        if not stack:
            return f"no order explains {calls[furthest[0]]}\nOne order leaves the keys as {dict(furthest[1])}"
        done, used, state = stack.pop()
        if (first := (~done & (done + 1)).bit_length() - 1) == len(calls):
            return ""
        # The same point with fewer open calls used can explain all that this one can.
        if any(each & used == each for each in seen.setdefault((done, state), [])):
            continue
        seen[done, state].append(used)
        furthest = (first, state) if first > furthest[0] else furthest
        horizon_us = calls[first].end_us
        if may_evict:
            stack += [(done, used, state[:i] + state[i + 1 :]) for i in range(len(state))]
        # Of equal open calls, the earliest can do all that the others can.
        unused = {tuple(x.commands): i for i, x in enumerate(open_calls) if x.start_us <= horizon_us and ~used >> i & 1}
        for i in unused.values():
            stack += [(done, used | 1 << i, after) for after in _outcomes(state, open_calls[i]) if after != state]
        for i in reversed(range(first, len(calls))):
            if calls[i].start_us <= horizon_us and not done >> i & 1:
                stack += [(done | 1 << i, used, after) for after in _outcomes(state, calls[i])]
    return None


def _likeliest_last(open_calls: list[Call], answered: list[Call]) -> list[Call]:
    """Sort open calls by the first reply that shows their last word. Of equal calls, the earliest is last."""
    shown = repr([call.replies for call in answered])

    def place(call: Call) -> tuple[int, int]:
        at = shown.find(repr(call.commands[-1][-1]))
        return len(shown) if at < 0 else at, call.start_us

    return sorted(open_calls, key=place, reverse=True)


def _outcomes(state: _State, call: Call) -> Iterator[_State]:
    """Yield each state that `call` can leave, if it gives the replies that it gave."""
    first_ms = (call.start_us - _EXPIRY_MARGIN_US) // 1000
    last_ms = (call.end_us + _EXPIRY_MARGIN_US) // 1000
    expiries_ms = {value.expires_at_ms for _, value in state}
    expiries_ms.update(at_ms for _, value in state for _, at_ms in value.deadlines)
    expiries_ms.update(int(command[2]) for command in call.commands if command[0].endswith(b"PEXPIREAT"))
    for now_ms in sorted({first_ms, *(at_ms for at_ms in expiries_ms if first_ms < at_ms <= last_ms)}):
        expired = {key: value for key, value in state if 0 < value.expires_at_ms <= now_ms}
        keys = {key: value for key, value in state if key not in expired}
        replies = []
        for command in call.commands:
            replies.append(model.apply(keys, command, now_ms))
            expired = {key: value for key, value in expired.items() if key not in keys}
        if call.replies is None or call.replies == tuple(replies):
            yield tuple(sorted((expired | keys).items()))
