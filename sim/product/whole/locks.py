"""Programs compete for a lock. Some renew it, some work for longer than it lasts, and tasks share objects."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from quorumcache.client import Lock
from quorumcache.errors import LockLost, Misuse
from sim.product.whole.action_run import ActionRun, Actions
from sim.product.whole.model import Span
from sim.product.whole.records import Claim

ACTIONS: Final = Actions()
_TTL_S: Final = 0.25


async def _work(run: ActionRun, lock: Lock) -> None:
    """Check that no two holders have the lock at once, and that fencing tokens rise."""
    records, holder, own = run.records, next(run.records.numbers), list[Claim]()

    def give_up_claims() -> None:
        for claim in own:
            claim.span.end_us = min(claim.span.end_us, run.now_us)

    try:
        for _ in range(run.draw.choice((1, 2, 5))):
            if left_s := lock.left:
                text = run.tell(f"{holder} holds the lock for {left_s:.6f} s, with the token {lock.token}")
                rivals = [x for x in records.claims if x.span.end_us > run.now_us or x.token >= lock.token]
                records.expect(all(x.holder == holder for x in rivals), f"{text}, in spite of {rivals}", "locks")
                run.expect(lock.is_held_by(asyncio.current_task()), "the lock does not know its holder")
                own.append(Claim(holder, lock.token, Span(run.now_us, run.now_us + round(left_s * 1e6))))
                records.claims.append(own[-1])
            else:
                run.expect(await lock.wait_lost(0), "wait_lost misses the loss of the lock")
            await asyncio.sleep(run.draw.uniform(0, _TTL_S))
            if run.flip(0.2):
                give_up_claims()
                await lock.extend(run.draw.choice((None, _TTL_S / 2, _TTL_S * 2)))
    finally:
        give_up_claims()


def _was_taken_over(run: ActionRun, token: int) -> bool:
    return any(each.token > token for each in run.records.claims)


@ACTIONS.on("locks")
async def _hold_shared(run: ActionRun) -> None:
    lock = run.program.kept("lock", lambda: run.client.lock("lock", _TTL_S, wait=1))
    try:
        await lock.acquire()
    except Misuse:
        return  # Another task of this program is using the object.
    with suppress(LockLost):
        await _work(run, lock)
    is_lost = _was_taken_over(run, lock.token)
    run.records.expect(not (await lock.release() and is_lost), "a late holder has released the lock", "locks")


@ACTIONS.on("locks")
async def _hold_own(run: ActionRun) -> None:
    with suppress(LockLost):
        async with run.client.lock("lock", _TTL_S, wait=run.draw.choice((0, 0.3, 0.3, None)), renew=run.flip()) as lock:
            await _work(run, lock)
            is_lost = _was_taken_over(run, lock.token)
        run.records.expect(not is_lost, "a block has lost its lock, and ends without an error", "locks")
