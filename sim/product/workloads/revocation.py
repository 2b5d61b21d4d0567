"""Two writers change collections. Then the key of one is revoked, while the other goes on.

Checker `revocation`: a key is lost only if the revoked writer wrote its root or a current page, and then as a whole.
"""

import asyncio

from quorumcache.core.client.outcome import Found
from quorumcache.core.config.amend import revoke_writer
from quorumcache.core.model import header_writer
from quorumcache.errors import Unavailable
from quorumcache.redis_store.database import Database
from sim.machines.environment import FastKey
from sim.product.checkers.history import Call
from sim.product.checkers.pages import check_pages, open_database, read_stored
from sim.product.workloads.groups import COLLECTION_KINDS, Group
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, words
from sim.product.world.stage import HEALING_S_MAX, Stage


async def run(stage: Stage) -> None:
    """Check that a key is whole or missing, and is lost only if the revoked writer wrote its root or a current page."""
    cluster = Cluster(stage)
    draw = stage.world.random("workload")
    gateways = Gateways(cluster, ("app", "app", "leaked"))
    groups = [Group(stage, f"g{i}", draw.choice(COLLECTION_KINDS), 1, add=8) for i in range(4)]
    for group in groups:
        await group.history.send(await gateways.pick("leaked"), group.add(group.history.keys[0], 20))
    cluster.start_faults(0.5)
    await asyncio.gather(*(group.use(gateways) for group in groups))
    gateways.retire("leaked")
    await stage.healed()
    for group in groups:  # This finishes the commits of the dead gateway, and may replace all its pages.
        await group.history.insist(gateways, group.add(group.history.keys[0], draw.choice((1, 30))))
    for key in await _written_by(await open_database(cluster), FastKey("leaked").public):
        history = next(group.history for group in groups if key in group.history.keys)
        history.calls.append(Call([words("DEL", key)], stage.world.now_us))
        stage.report.event(f"{key!r} may be lost", "keys of a revoked writer")
    stage.start_faults(0.5)
    await asyncio.gather(_revoke(cluster), *(group.use(gateways) for group in groups[1:]))
    await stage.healed()
    await check_pages(cluster)
    for group in groups:
        await group.finish(gateways)
        group.history.check("revocation")


async def _written_by(database: Database, writer: bytes) -> list[bytes]:
    """Return the keys of which `writer` wrote the root or a page."""
    async with asyncio.timeout(HEALING_S_MAX):
        while True:
            try:
                stored = await read_stored(database)
                reads = {key: await database.strings.read_many(slots or []) for key, slots in stored.keys.items()}
            except Unavailable:
                reads = {b"": []}
            writers = {key: [header_writer(x.header) for x in each if type(x) is Found] for key, each in reads.items()}
            if all(each and len(each) == len(reads[key]) for key, each in writers.items()):
                return [key for key, each in writers.items() if writer in each]
            await asyncio.sleep(0.5)


async def _revoke(cluster: Cluster) -> None:
    await cluster.change(lambda configuration: revoke_writer(configuration, "leaked"))
    cluster.stage.report.event("the writer is revoked", "revocations")
