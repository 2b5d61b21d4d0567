"""`quorumcache dashboard`: shows the state of a cluster in a browser."""

from __future__ import annotations  # noqa: TID251

from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.logs import service_log
from quorumcache.cli.options import ClusterOption, cluster_path
from quorumcache.cli.output import say
from quorumcache.cli.reading_keys import key_for_reading
from quorumcache.cli.status import EvidenceOption, NodeTimeoutOption, ReaderKeyOption, TrustWriterOption

if TYPE_CHECKING:
    from quorumcache.dashboard.server import Dashboard


def dashboard(
    cluster: ClusterOption = None,
    port: Annotated[int, typer.Option(min=0, max=65535, help="The port to listen on; 0 chooses a free one.")] = 7400,
    key: ReaderKeyOption = None,
    evidence: EvidenceOption = None,
    trust_writer: TrustWriterOption = None,
    timeout: NodeTimeoutOption = 2.0,
    watch_stdin: Annotated[bool, typer.Option("--watch-stdin", hidden=True)] = False,
) -> None:
    """Serve a web page that shows what is wrong with a cluster and what to do, until Ctrl-C or SIGTERM.

    The page has no login, so only this machine can open it. From another machine, use a tunnel:
    [bold]ssh -L 7400:127.0.0.1:7400 HOST[/bold]

    Example: [bold]quorumcache dashboard --cluster my-cluster[/bold]
    """
    from functools import partial

    from quorumcache.cli.event_loops import run_loop
    from quorumcache.cli.evidence import convictions_in
    from quorumcache.dashboard.server import Dashboard
    from quorumcache.files.founding import cluster_file_of, read_cluster_file
    from quorumcache.ops.examination import examine

    path = cluster_path(cluster)
    trusted = read_cluster_file(path).configuration
    convictions = [] if evidence is None else convictions_in(evidence)
    secret = key_for_reading(cluster, key)
    look = partial(
        examine,
        timeout_s=timeout,
        key=secret,
        convictions=convictions,
        trusted_writers=trust_writer or (),
    )
    cluster_file = cluster_file_of(path).absolute()
    with service_log("text"):
        run_loop(_serve(Dashboard(trusted, look, port=port, cluster_file=cluster_file), watch_stdin))


async def _serve(server: Dashboard, watch_stdin: bool) -> None:
    import asyncio

    from quorumcache.cli.event_loops import words_of
    from quorumcache.cli.exit_codes import CannotListen
    from quorumcache.cli.service import Service, report_stop
    from quorumcache.cli.service_manager import report_started

    with Service(with_stdin=watch_stdin) as service:
        try:
            await server.start()
        except OSError as problem:
            raise CannotListen(f"cannot serve {server.url}: {words_of(problem)}. Another port: --port") from None
        say(f"The dashboard is at {server.url}", err=True)
        refreshing = asyncio.create_task(server.run(), name="examining the cluster")
        refreshing.add_done_callback(lambda _: service.end.set())
        report_started()
        await service.end.wait()
        await server.drain()
        await server.stop()
        if not refreshing.cancel():
            refreshing.result()  # Raises the error that ended the task.
    report_stop(server.open_files)
