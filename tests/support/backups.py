"""Helpers for tests of backups and revocations."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from quorumcache.client import Client
from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster
from tests.support.command_line import run
from tests.support.redis_gateway import serving


async def run_beside(*arguments: object, code: int = 0) -> str:
    """Run a command beside the event loop, check its exit code, and return its output."""
    ended, output = await asyncio.to_thread(run, *arguments)
    assert ended == code, output
    return output


def options_for(cluster: LocalCluster, directory: Path) -> tuple[object, ...]:
    """Write the cluster's file and a writer's key to a new directory, and return the options that name them."""
    directory.mkdir()
    (directory / "cluster.toml").write_text(to_toml(cluster.signed))
    write_key_file(directory / "key", cluster.writers["default"], role="writer")
    return "--cluster", directory, "--key", directory / "key"


@asynccontextmanager
async def redis_over(client: Client) -> AsyncIterator[Any]:
    """Yield a Redis client of a gateway that uses `client`. It repeats no command."""
    async with (
        serving(client) as gateway,
        Redis(host="127.0.0.1", port=gateway.port, protocol=2, retry=Retry(NoBackoff(), 0)) as redis,
    ):
        yield redis


def item(number: int) -> bytes:
    """Return an item of which 16 fill a page."""
    return b"%08d" % number + b"x" * 492
