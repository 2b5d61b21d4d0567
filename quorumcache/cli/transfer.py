"""`quorumcache import` and `export`: their options, and the gateway through which they reach the cluster."""

from __future__ import annotations  # noqa: TID251

import contextlib
import os
import re
import secrets
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any, Final, TypeAlias

import typer

from quorumcache.cli import options
from quorumcache.cli.gateway import DatabaseOption, PrefixOption, databases_in, prefixes_in
from quorumcache.cli.options import (
    ClusterOption,
    DataKeysOption,
    KeyOption,
    TimeoutOption,
    VerifyOption,
    each_once,
    names_in,
)
from quorumcache.cli.output import clear_line, say, write_whole
from quorumcache.cli.progress import progress_line
from quorumcache.cli.reading_keys import key_for_reading
from quorumcache.errors import DiskFailed, Misuse, QuorumCacheError

if TYPE_CHECKING:
    from quorumcache.ops.transfer.address import Address
    from quorumcache.ops.transfer.report import TransferReport
    from quorumcache.ops.transfer.server import Server

_SOURCE_PASSWORD_VARIABLE: Final = "REDISCLI_AUTH"
_SOURCE_PANEL: Final = "The source"
_NoFunctionsOption: TypeAlias = Annotated[
    bool, typer.Option("--no-functions", help="Leave out the libraries of FUNCTION LOAD.")
]


def _source_option(help_text: str) -> Any:
    return typer.Option(help=help_text, show_default=False, rich_help_panel=_SOURCE_PANEL)


def import_(
    source: Annotated[
        str,
        typer.Argument(
            help="redis://HOST:PORT, rediss://USER@HOST:PORT for TLS, unix:///PATH, or an RDB file. "
            "env:NAME takes it from an environment variable.",
            show_default=False,
        ),
    ],
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only name the keys that cannot move. Needs no cluster.")
    ] = False,
    compare: Annotated[bool, typer.Option("--compare", help="Only compare both sides.")] = False,
    follow: Annotated[bool, typer.Option("--follow", help="Keep copying changes until Ctrl-C or SIGTERM.")] = False,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Also replace keys that the cluster has.")] = False,
    delete_extra: Annotated[
        bool, typer.Option("--delete-extra", help="Delete the cluster's Redis keys that the source lacks.")
    ] = False,
    select: Annotated[
        list[str] | None,
        typer.Option(metavar="FROM[=TO],...", help="The databases to copy, as in 0,20=1. Default: all."),
    ] = None,
    no_functions: _NoFunctionsOption = False,
    password_file: Annotated[
        Path | None,
        _source_option(
            "A file that only you may read, env:NAME or fd:NUMBER. Its first line is the source's password. "
            f"The password can also be in {_SOURCE_PASSWORD_VARIABLE}."
        ),
    ] = None,
    tls_ca: Annotated[Path | None, _source_option("The authority of the source's certificate (PEM).")] = None,
    tls_cert: Annotated[Path | None, _source_option("Your certificate (PEM), if the source asks for one.")] = None,
    tls_key: Annotated[Path | None, _source_option("The private key of your certificate (PEM).")] = None,
    redis_server: Annotated[
        str | None, _source_option("The program that reads an RDB file. Default: redis-server or valkey-server.")
    ] = None,
    cluster: ClusterOption = None,
    key: KeyOption = None,
    data_keys: DataKeysOption = None,
    database: DatabaseOption = None,
    prefix: PrefixOption = None,
    timeout: TimeoutOption = 10.0,
) -> None:
    """Copy the keys of a Redis or Valkey server, or of an RDB file, into a running cluster. Then compare both sides.

    Keys that the cluster has stay as they are, unless you give --overwrite. The exit status is 0 only if all keys
    arrived. If the command stops half way, repeat it. If your gateways have --database or --prefix, give the same here.

    Example: [bold]quorumcache import redis://127.0.0.1:6379 --follow --cluster my-cluster[/bold]
    """
    from quorumcache.cli.event_loops import run_loop

    with _needs_hiredis():
        from quorumcache.cli import importing
        from quorumcache.ops.transfer.pair import DatabaseSelection, Pair
    from quorumcache.redis_store.database import DATABASES

    if dry_run + compare + (follow or overwrite or delete_extra) > 1:
        raise Misuse("--dry-run and --compare write nothing. Give one alone, without --follow, --overwrite and so on")
    origin = _origin(source, password_file, tls_ca, tls_cert, tls_key)
    if follow and isinstance(origin, Path):
        raise Misuse("--follow needs a running server as its source, and not a file")
    chosen = each_once("--select", map(_selected, names_in(select)))
    if not isinstance(origin, Path) and origin.database is not None:
        if chosen and origin.database not in chosen:
            raise Misuse(f"the address names database {origin.database}, and --select does not")
        chosen = chosen or {origin.database: origin.database}
    selection = DatabaseSelection(_numbers(database) or range(DATABASES), chosen, not no_functions)
    target = None if dry_run else _gateway(cluster, key, data_keys, database, prefix, timeout, may_write=not compare)

    async def run(report: TransferReport) -> None:
        async with importing.opened(origin, redis_server, selection, report) as server:
            if target is None:
                await importing.dry_run(server, selection, report)
                return
            async with target as gateway:
                pair = Pair(server, gateway, selection, report)
                if compare:
                    await importing.compare(pair)
                else:
                    await importing.copy(pair, follow=follow, overwrite=overwrite, delete_extra=delete_extra)

    with _reporting(names_all=dry_run or compare, is_error=False) as report:
        run_loop(run(report))


def export(
    file: Annotated[
        Path | None, typer.Argument(help="A new file. Default: standard output.", show_default=False)
    ] = None,
    select: Annotated[
        list[str] | None, typer.Option(metavar="N,...", help="The databases to export. Default: all.")
    ] = None,
    no_functions: _NoFunctionsOption = False,
    cluster: ClusterOption = None,
    key: KeyOption = None,
    data_keys: DataKeysOption = None,
    database: DatabaseOption = None,
    prefix: PrefixOption = None,
    timeout: TimeoutOption = 10.0,
    verify: VerifyOption = False,
) -> None:
    """Write the Redis keys of a running cluster as commands that redis-cli --pipe loads into Redis or Valkey.

    They replace keys of the same names. Keys are read one after the other, so stop your programs first. If your
    gateways have --database or --prefix, give the same here.

    Example: [bold]quorumcache export --cluster my-cluster | redis-cli --pipe[/bold]
    """
    import asyncio

    from quorumcache.cli.event_loops import run_loop
    from quorumcache.redis_store.database import DATABASES

    with _needs_hiredis():
        from quorumcache.ops.transfer.export import EXPORTED, LEFT_OUT, Exporter

    available = [str(number) for number in _numbers(database) or range(DATABASES)]
    wanted = dict.fromkeys(names_in(select) or available)
    if lacking := [name for name in wanted if name not in available]:
        raise Misuse(f"--select: the cluster has no database {lacking[0][:80]}")
    origin = _gateway(cluster, key, data_keys, database, prefix, timeout, may_write=False, verify=verify)

    async def run(output: IO[bytes], report: TransferReport) -> bool:
        async with origin as gateway:
            # A slow reader of the output must not stop the gateway, which runs in the same event loop.
            exporter = Exporter(gateway, lambda data: asyncio.to_thread(write_whole, output, data), report)
            await exporter.run(map(int, wanted), has_functions=not no_functions)
            return exporter.has_expiring_fields

    with _output(file) as output, _reporting(names_all=True, is_error=True) as report:
        has_expiring_fields = run_loop(run(output, report))
    say(f"Keys exported: {report.counts[EXPORTED]:,}", err=True)
    if has_expiring_fields:
        say("Some fields of hashes expire. Loading them needs Redis 7.4 or Valkey 9, or later.", err=True)
    if count := report.counts[LEFT_OUT]:
        raise QuorumCacheError(f"the export is incomplete. The lines above say why. Keys left out: {count:,}")


def _origin(
    source: str, password_file: Path | None, authority: Path | None, certificate: Path | None, key: Path | None
) -> Address | Path:
    """Return the server or file that the user named."""
    import ssl

    from quorumcache.cli.certificates import load_certificate
    from quorumcache.cli.gateway import read_password
    from quorumcache.files.variables import variable
    from quorumcache.ops.transfer.address import parse_url

    is_typed = not source.startswith("env:")
    if not is_typed and not (source := variable(source[4:])):
        raise Misuse("the environment variable of the source is not set")
    if "://" not in source:
        return Path(source)
    address = parse_url(source)
    if address.password and is_typed:
        say("Other users of this machine can see a password in the address. Prefer --password-file.", err=True)
    if password_file or not address.password:
        address = replace(address, password=os.fsencode(read_password(password_file, _SOURCE_PASSWORD_VARIABLE) or ""))
    if address.tls is None:
        if authority or certificate or key:
            raise Misuse("the options for TLS need an address that begins with rediss://")
        return address
    try:
        context = ssl.create_default_context(cafile=authority) if authority else address.tls
    except OSError as error:  # This includes ssl.SSLError.
        raise Misuse(f"--tls-ca {authority} cannot be used: {error.strerror}") from None
    if certificate or key:
        load_certificate(context, certificate, key)
    return replace(address, tls=context)


def _selected(text: str) -> tuple[int, int]:
    if (found := re.fullmatch(r"([0-9]{1,5})(?:=([0-9]{1,5}))?", text)) is None:
        raise Misuse(f"--select {text[:80]}: is not like 3, or like 20=1 for another number in the cluster")
    return int(found[1]), int(found[2] or found[1])


def _numbers(database: list[str] | None) -> list[int]:
    return sorted(databases_in(database))


def _gateway(
    cluster: Path | None,
    key: Path | None,
    data_keys: Path | None,
    database: list[str] | None,
    prefix: list[str] | None,
    timeout_s: float,
    *,
    may_write: bool,
    verify: bool = False,
) -> contextlib.AbstractAsyncContextManager[Server]:
    """Read the keys, and return a context that runs a gateway in this process and connects to it."""
    from quorumcache.client import Client
    from quorumcache.gateway.redis import RedisGateway, Settings
    from quorumcache.ops.transfer.address import Address
    from quorumcache.ops.transfer.server import Server

    path = options.cluster_path(cluster)
    password = secrets.token_hex()
    writer = options.read_key(options.key_path(path, key)) if may_write else key_for_reading(path, key)
    data = options.read_data(data_keys)
    settings = Settings(
        port=0,
        password=password,
        databases=databases_in(database),
        prefixes=prefixes_in(prefix),
        orders_pipelines=False,
    )

    @contextlib.asynccontextmanager
    async def connected() -> AsyncIterator[Server]:
        async with await Client.connect(
            path, key=writer, data_keys=data, timeout=timeout_s, strict=True, verify=verify
        ) as client:
            gateway = RedisGateway(client, settings)
            await gateway.start()
            try:
                with Server(Address(settings.host, gateway.port, password=password.encode()), "the cluster") as server:
                    yield await server.open()
            finally:
                await gateway.stop()

    return connected()


@contextlib.contextmanager
def _needs_hiredis() -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as missing:
        if missing.name != "hiredis":
            raise
        raise Misuse("import and export need hiredis: pip install 'quorumcache[cli]'") from None


@contextlib.contextmanager
def _reporting(*, names_all: bool, is_error: bool) -> Iterator[TransferReport]:
    """Yield a report that prints its lines to standard output, or to standard error if `is_error`."""
    from quorumcache.ops.transfer.report import TransferReport

    def tell(line: str) -> None:
        clear_line()
        say(line, err=is_error)

    with progress_line() as show:
        yield TransferReport(tell, show, names_all=names_all)


@contextlib.contextmanager
def _output(file: Path | None) -> Iterator[IO[bytes]]:
    """Yield standard output, or a file with mode 0600 that appears only if the block succeeds."""
    from quorumcache.files.disk import sync, sync_directory

    try:
        if file is None or str(file) == "-":
            if sys.stdout.isatty():
                raise Misuse("the output is not text. Name a file, or add: | redis-cli --pipe")
            yield sys.stdout.buffer
            sys.stdout.buffer.flush()
            return
        if file.exists():
            raise Misuse(f"{file}: exists already, and is not overwritten. Choose another name")
        descriptor, unfinished = tempfile.mkstemp(".partial", f"{file.name}.", file.parent)
        try:
            with open(descriptor, "wb") as opened:
                yield opened
                opened.flush()
                sync(descriptor)
            os.replace(unfinished, file)
        finally:
            Path(unfinished).unlink(missing_ok=True)
        sync_directory(file.parent)
    except OSError as problem:
        raise DiskFailed(f"{file or 'the output'}: cannot be written: {problem.strerror}") from None
