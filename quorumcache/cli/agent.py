"""`quorumcache agent`: one client for all worker processes of this machine."""

from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from quorumcache.cli.durations import duration_option
from quorumcache.cli.logs import LogFormatOption, SlowOption, announce, service_log
from quorumcache.cli.options import (
    ClusterOption,
    DataKeysOption,
    KeyOption,
    MetricsListenOption,
    TimeoutOption,
    VerifyOption,
    cluster_path,
    key_path,
    listen_address,
    monitored,
    read_data,
    read_key,
)
from quorumcache.cli.reading_keys import read_only_key
from quorumcache.errors import Misuse
from quorumcache.telemetry.timings import SLOW_MS_DEFAULT


def agent(
    socket: Annotated[Path, typer.Option(help="The path of the Unix socket for the workers.", show_default=False)],
    cluster: ClusterOption = None,
    key_file: KeyOption = None,
    group: Annotated[
        str | None,
        typer.Option(help="A group whose members may connect too. Default: only this user.", show_default=False),
    ] = None,
    read_only: Annotated[
        bool, typer.Option("--read-only", help="Use a read-only key, so that workers cannot write.")
    ] = False,
    data_keys: DataKeysOption = None,
    verify: VerifyOption = False,
    compress: Annotated[bool, typer.Option("--compress", help="Compress large messages, if the nodes agree.")] = False,
    timeout: TimeoutOption = 10.0,
    stop_wait: Annotated[
        float,
        duration_option(
            min=0, max=3600, help="Seconds to go on after SIGTERM while workers are connected. A second signal ends it."
        ),
    ] = 0.0,
    metrics_listen: MetricsListenOption = None,
    log_format: LogFormatOption = "text",
    slow_ms: SlowOption = SLOW_MS_DEFAULT,
    watch_stdin: Annotated[bool, typer.Option("--watch-stdin", hidden=True)] = False,
) -> None:
    """Send the calls of this machine's worker processes together, until Ctrl-C or SIGTERM.

    Workers use SyncClient(agent=PATH), and need no key. Everybody who can open the socket writes with the key that you
    give here, and gets the data keys.

    Example: [bold]quorumcache agent --cluster mycluster --socket /run/quorumcache/agent.sock[/bold]
    """
    from quorumcache.cli.event_loops import run_loop

    with service_log(log_format, slow_ms):
        metrics, path = listen_address("--metrics-listen", metrics_listen), cluster_path(cluster)
        group_id = None if group is None else _group_id(group)
        writer = read_only_key(path, key_file) if read_only else read_key(key_path(path, key_file))
        options = {
            "key": writer,
            "data_keys": read_data(data_keys),
            "verify": verify,
            "compress": compress,
            "timeout": timeout,
        }
        run_loop(_serve(path, options, socket, group_id, watch_stdin, metrics, log_format, stop_wait))


def _group_id(group: str) -> int:
    import grp

    if group.isascii() and group.isdigit() and len(group) < 10:
        return int(group)
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError, ValueError:
        raise Misuse(f"--group {group[:80]}: this machine has no such group. Give its name or its number") from None


async def _serve(
    cluster: Path,
    options: dict[str, Any],
    socket: Path,
    group_id: int | None,
    watch_stdin: bool,
    metrics: tuple[str, int] | None,
    log_format: str,
    stop_wait_s: float,
) -> None:
    import asyncio
    import logging

    from quorumcache.agent.listening import serving
    from quorumcache.cli.exit_codes import CannotListen
    from quorumcache.cli.service import Service, report_stop
    from quorumcache.cli.service_manager import report_started
    from quorumcache.client import Client
    from quorumcache.gateway.monitoring import Monitoring
    from quorumcache.node.garbage_collection import collect_seldom, freeze_existing_objects

    log = logging.getLogger("quorumcache.agent")
    collect_seldom()
    async with AsyncExitStack() as stack:
        end = stack.enter_context(Service(with_stdin=watch_stdin, extra_s=stop_wait_s)).end
        stack.push_async_callback((client := Client(cluster, **options)).close)
        try:
            running = await stack.enter_async_context(serving(client, socket, group_id))
        except OSError as problem:
            raise CannotListen(f"cannot listen at --socket {socket}: {problem.strerror or problem}") from None
        await stack.enter_async_context(monitored(Monitoring(client, running.metrics, running.open_files), metrics))
        if running.problem:
            log.warning("calls fail for now: %s", running.problem)
        may = "read only" if client.writer is None else "read and write"
        announce(log_format, f"Serving cluster {client.configuration.cluster_id} ({may}) to workers at {socket}")
        freeze_existing_objects()
        report_started()
        work = asyncio.create_task(running.run())
        work.add_done_callback(lambda _: end.set())
        await end.wait()
        if stop_wait_s > 0 and not work.done():
            end.clear()
            log.warning("stopping when the workers have left, in %g s at most", stop_wait_s)
            leaving = asyncio.create_task(running.until_unused())
            leaving.add_done_callback(lambda _: end.set())
            with suppress(TimeoutError):
                await asyncio.wait_for(end.wait(), stop_wait_s)
            leaving.cancel()
        if not work.cancel():
            work.result()
    report_stop(running.open_files)
