"""Deliberate bugs (mutants) in the work that follows the death of a writer or a gateway."""

from functools import partial
from typing import Any, Final

from quorumcache.core.client.watch.watching import Watching
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.driver.exact import abandoned
from quorumcache.gateway.lasting_receipts import LastingReceipts
from quorumcache.gateway.receipt_bucket import Bucket, Receipt
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_add: Final = partial(add, workload="whole")


@_add("18, rule 12: a watch skips marks", dead_writers="alone")
def _watch_skips_marks(patches: Patches) -> None:
    patches.set(Watching, "take_overdue", lambda self: self._overdue.clear() or [])


@_add("18, rule 13: no writer ends the marks of others", dead_writers="agent")
def _marks_stay(patches: Patches) -> None:
    patches.set(abandoned, "_plan", lambda engine, namespace: None)


@_add("18, rule 13: nodes name no open expiry", dead_writers="client")
def _open_expiries_stay(patches: Patches) -> None:
    patches.set(Instances, "held_open", lambda self, now_us: [])


@_add("http: only one gateway knows an Idempotency-Key", action="http.count_once")
def _receipts_do_not_last(patches: Patches) -> None:
    async def once(self: LastingReceipts, name: bytes, request: bytes, write: Any) -> Any:
        return await write()

    patches.set(LastingReceipts, "once", once)


@_add("http: a receipt replaces the others of its bucket", action="http.count_once")
def _bucket_keeps_one_receipt(patches: Patches) -> None:
    @patches.around(Bucket, "put")
    def mutant(put: Any, self: Bucket, name: bytes, receipt: Receipt) -> bool:
        self._receipts.clear()
        return bool(put(self, name, receipt))
