"""The steps of `quorumcache import`, and the words for their results."""

import asyncio
import contextlib
import signal
import sqlite3
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

from quorumcache.cli.formatting import bytes_text
from quorumcache.errors import DiskFailed, Misuse, QuorumCacheError
from quorumcache.ops.transfer.address import Address
from quorumcache.ops.transfer.comparison import (
    DIFFERENT,
    EQUAL,
    EXTRA,
    LACKING,
    LEFT_BEHIND,
    SHORTFALLS,
    compare_all,
    survey,
)
from quorumcache.ops.transfer.copier import REFUSED, Copier
from quorumcache.ops.transfer.follower import ServerFollower
from quorumcache.ops.transfer.functions import libraries_of
from quorumcache.ops.transfer.pair import DatabaseSelection, Pair, check_source
from quorumcache.ops.transfer.rdb_file import loaded
from quorumcache.ops.transfer.redis_cluster import RedisCluster
from quorumcache.ops.transfer.report import TransferReport
from quorumcache.ops.transfer.server import Server
from quorumcache.ops.transfer.source import SourceServer

_MIRROR_ADVICE: Final = "To make the cluster equal to the source, repeat with --overwrite --delete-extra"


@contextlib.asynccontextmanager
async def opened(
    origin: Address | Path, program: str | None, selection: DatabaseSelection, report: TransferReport
) -> AsyncIterator[Server]:
    """Yield a connection to the source. `program` is the server that loads a file."""
    async with contextlib.AsyncExitStack() as stack:
        if isinstance(origin, Path):
            address = await stack.enter_async_context(loaded(origin, program, report.show))
        else:
            address = origin
        source: Server = await stack.enter_context(SourceServer(address, str(origin))).open()
        if source.facts.get("cluster_enabled") == "1":
            source = await stack.enter_context(RedisCluster(source)).open()
        if not source.has_info:
            report.say(
                f"{source.name} refuses INFO, so evictions and an outdated replica go unnoticed. The import reads "
                f"only {bytes_text(source.asked_bytes)} at a time. If you can, give the user +info."
            )
        await check_source(source)
        for database, count in (await source.key_counts()).items():
            if selection.chosen and database not in selection.chosen:
                report.say(f"Database {database} is not selected. Its keys: {count:,}")
        yield source


async def dry_run(source: Server, selection: DatabaseSelection, report: TransferReport) -> None:
    """Say how much would be copied. Raise an error if any key cannot move."""
    libraries = await libraries_of(source) if selection.has_functions else {}
    kinds, size_bytes = await survey(source, selection, report)
    await check_source(source)
    by_kind = "".join(f", {count:,} of type {kind}" for kind, count in kinds.most_common())
    report.say(f"Keys that can move: {kinds.total():,} with {bytes_text(size_bytes)}{by_kind}")
    if libraries:
        report.say(f"Libraries of functions: {len(libraries):,}")
    if count := report.counts[LEFT_BEHIND]:
        raise QuorumCacheError(f"keys that cannot move: {count:,}. An import would copy all others")


async def compare(pair: Pair) -> None:
    """Compare both sides. Raise an error if the cluster lacks anything."""
    await compare_all(pair)
    await check_source(pair.source)
    _conclude(pair.report, "the cluster differs from the source", "")


async def copy(pair: Pair, *, follow: bool, overwrite: bool, delete_extra: bool) -> None:
    """Copy all keys, and compare both sides. Raise an error if the cluster lacks anything."""
    report = pair.report
    if delete_extra and not any((await pair.selection.key_counts(pair.source)).values()):
        raise Misuse(
            f"{pair.source.name} has no keys, so --delete-extra would empty the cluster. Use FLUSHALL for that"
        )
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(_explained(report, follow=follow))
        follower = await stack.enter_async_context(ServerFollower(pair, overwrite=overwrite)) if follow else None
        copier = follower.copier if follower else Copier(pair, overwrite=overwrite)
        await copier.copy_all()
        if delete_extra:
            await copier.delete_extra()
        if follower is not None:
            await follower.catch_up(is_thorough=True)
            with _end_on_signal() as end:
                report.say("All keys are copied, and changes follow. To switch: stop the programs, then press Ctrl-C.")
                await follower.run(end)
        deleted = f", deleted: {copier.deleted_count:,}" if copier.deleted_count else ""
        report.say(f"Keys written: {copier.written_count - report.counts[REFUSED]:,}{deleted}. Comparing both sides.")
        await (follower.compare() if follower else compare_all(pair))
        await check_source(pair.source)
    advice = f"The source has changed, or the cluster had other values. {_MIRROR_ADVICE}"
    if not follow:
        advice += ". If programs write to the source, also add --follow"
    _conclude(report, "the import is incomplete", advice)


def _conclude(report: TransferReport, verdict: str, advice: str) -> None:
    counts = report.counts
    report.say(
        ". ".join(f"{topic}: {counts[topic]:,}" for topic in (EQUAL, *SHORTFALLS, EXTRA) if topic in counts)
        or "No keys"
    )
    if any(counts[topic] for topic in SHORTFALLS):
        has_advice = advice and counts[LACKING] + counts[DIFFERENT] > counts[REFUSED]
        raise QuorumCacheError(f"{verdict}. The lines above name the keys.{f' {advice}.' if has_advice else ''}")


@contextlib.contextmanager
def _explained(report: TransferReport, *, follow: bool) -> Iterator[None]:
    """Say how to continue an import that ends early."""
    try:
        yield
    except BaseException as problem:
        again = (
            "If no program uses the cluster yet, repeat it with --overwrite --delete-extra" if follow else "Repeat it"
        )
        if not isinstance(problem, Misuse):
            report.say(f"The import has stopped before its end. {again}.")
        if isinstance(problem, sqlite3.Error):
            raise DiskFailed(f"the temporary list of keys: {problem}. Name another directory in TMPDIR") from None
        raise


@contextlib.contextmanager
def _end_on_signal() -> Iterator[asyncio.Event]:
    """Yield an event that the first SIGINT or SIGTERM sets. A second signal has its usual effect."""
    end = asyncio.Event()
    loop = asyncio.get_running_loop()

    def restore() -> None:
        for number, handler in before.items():
            signal.signal(number, handler)

    def handle(*_: object) -> None:
        restore()
        loop.call_soon_threadsafe(end.set)

    before = {number: signal.signal(number, handle) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield end
    finally:
        restore()
