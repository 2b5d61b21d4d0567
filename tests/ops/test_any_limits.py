"""With any limits, `restore --overwrite` and `keep-data` refuse before they delete, or end with the right data."""

import asyncio
import random

import pytest

from quorumcache import PermissionDenied
from quorumcache.core.config import amend
from quorumcache.ops.backup import back_up
from quorumcache.ops.backup_file import create_backup, open_backup
from quorumcache.ops.restore import Restorer
from quorumcache.ops.revocation import Keeper
from quorumcache.ops.stored_keys import open_source
from quorumcache.ops.trusted_entries import Trust
from tests.support.tenants import tenants

NAMESPACES = ["counters", "maps", "siblings"]
SEEDS = [pytest.param(seed, marks=() if seed in (4, 7, 9) else pytest.mark.thorough) for seed in range(24)]


async def _fill(client, reader, rng):
    """Write some keys of each type, and return the function that reads them with `reader`."""
    counters = [f"views{number}" for number in range(rng.choice((1, 5, 30)))]
    maps = [client.map_(f"cart{number}") for number in range(rng.choice((1, 3)))]
    siblings = client.siblings("notes")
    await asyncio.gather(*(client.counter(key).add(rng.randrange(1, 99)) for key in counters))
    for each in maps:
        await each.set_many({f"item{number}": rng.randbytes(40) for number in range(rng.choice((1, 8, 70)))})
    for _ in range(rng.choice((1, 4))):
        await siblings.write(rng.randbytes(40))

    async def read():
        items = [await reader.map_(f"cart{number}").items() for number in range(len(maps))]
        return await reader.counter_values(counters), items, sorted(await reader.siblings("notes").values())

    return read


def _limits(rng, use):
    """Return some limits far below, near or far above the `use` of all the data."""

    def near(count):
        return max(1, rng.choice((count // 2, count - 1, count, count + 1, 2 * count)))

    choices = {f"{what}_max": near(count) for what, count in use.items()}
    choices |= {"writes_per_s": rng.choice((1, 3, 10, 50)), "value_bytes_max": rng.choice((39, 40, 999))}
    return {name: choices[name] for name in rng.sample(sorted(choices), rng.choice((1, 1, 2, 3)))}


async def _site_with_data(site, writer, rng):
    await site.change(amend.set_limits, writer, {"keys_max": 10**6})  # Nodes count only writers with limits.
    read = await _fill(getattr(site, writer), site.bob, rng)
    await asyncio.sleep(1)
    return read, await read(), site.cluster.members()[0].status()["writer_uses"][writer]


async def _restore(site, directory):
    with open_backup(directory / "backup") as backup:
        backup.verify()
        await (client := site.client("bob")).exists("any")
        await Restorer(backup, client, (), None, overwrite=True).run(NAMESPACES)


async def _keep_data(site, directory):
    signed, writers = site.cluster.signed, site.cluster.founded.writers
    async with open_source(signed, writers["bob"], timeout_s=10) as source:
        trust = Trust(until_epoch=signed.configuration.epoch)
        options = {"key": writers["bob"], "data_keys": None, "spare": directory / "spare", "timeout_s": 10}
        options["are_writers_stopped"] = True
        await Keeper(source, signed, writers["alice"].public, trust, **options).run(NAMESPACES, lambda _: None)


async def _run_with(limits, command):
    """A rate alone is no reason to refuse. Return whether the command has ended."""
    try:
        await command
    except PermissionDenied:
        assert limits.keys() - {"writes_per_s"}
        return False
    return True


@pytest.mark.parametrize("seed", SEEDS)
async def test_an_overwriting_restore_loses_no_key_to_limits(tmp_path, seed):
    rng = random.Random(seed)
    async with tenants(tmp_path) as site:
        read, before, use = await _site_with_data(site, rng.choice(("alice", "bob")), rng)
        key = site.cluster.founded.writers["bob"]
        with create_backup(tmp_path / "backup") as file:
            await back_up(site.cluster.signed, key, NAMESPACES, file, timeout_s=10, directory=tmp_path)
        await site.change(amend.set_limits, "bob", limits := _limits(rng, use))
        await _run_with(limits, _restore(site, tmp_path))
        assert await read() == before, limits


@pytest.mark.parametrize("seed", SEEDS)
async def test_keep_data_loses_no_key_to_limits(tmp_path, seed):
    rng = random.Random(seed)
    async with tenants(tmp_path) as site:
        read, before, use = await _site_with_data(site, "alice", rng)
        await site.change(amend.retire_writer, "alice")
        await site.change(amend.set_limits, "bob", limits := _limits(rng, use))
        if await _run_with(limits, _keep_data(site, tmp_path)):
            await site.change(amend.revoke_writer, "alice")
        assert await read() == before, limits
