"""Collects all that is known about a running cluster, and has health.py judge it. `quorumcache status` prints this."""

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

from quorumcache.client import Client
from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.errors import Misuse, PermissionDenied, QuorumCacheError
from quorumcache.files.data_keys import DataKeys
from quorumcache.files.evidence import Conviction
from quorumcache.net.testimonies import fetch_testimonies
from quorumcache.ops.audit import Auditor
from quorumcache.ops.blocked_keys import Disputed, disputed_keys
from quorumcache.ops.divergence import Divergence, diverging
from quorumcache.ops.health import Health, Problem, judge
from quorumcache.ops.spot_check import SpotCheck, spot_check
from quorumcache.ops.survey import PATIENCE, NodeReport, number_of, survey_latest
from quorumcache.wire.keys import SigningKey

#: A node needs longer to hash its shards than to report its status.
DEEP_TIMEOUT_S_MIN: Final = 10.0
#: Collecting proofs may take this many timeouts. A lying node could otherwise delay the verdict with endless pages.
AUDIT_TIMEOUTS_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Examination:
    """The state of a cluster. Only a deep examination has `divergence`, `sample` and `disputed`."""

    #: The latest configuration that the nodes have proven.
    configuration: Configuration
    reports: list[NodeReport]
    health: Health
    #: Names of convicted writers that are not revoked yet.
    convicted_writers: list[str]
    divergence: Divergence | None
    sample: SpotCheck | None
    disputed: Disputed | None = None


async def examine(
    trusted: Configuration,
    *,
    timeout_s: float,
    key: SigningKey | None = None,
    deep: bool = False,
    convictions: Sequence[Conviction] = (),
    trusted_writers: Collection[str] = (),
) -> Examination:
    """Examine the cluster of the configuration `trusted`, which may be of an earlier epoch.

    `key` is needed for namespaces that not everybody may read. `deep` also compares and verifies the nodes' data.
    `convictions` come from evidence files, and count like the proofs that nodes hold. The word of one of
    `trusted_writers` is enough to accuse a node. Raises Misuse if the cluster has no such writer, and PermissionDenied
    for an unknown `key`.
    """
    chain, reports = await survey_latest(trusted, timeout_s=timeout_s)
    configuration = chain[-1].configuration if chain else trusted
    for name in sorted(set(trusted_writers) - {x.name for x in configuration.writers}):
        raise Misuse(f"cannot trust {name!r}: cluster {configuration.cluster_id} has no writer of this name")
    if key is not None and not configuration.is_client(key.public):
        raise PermissionDenied(f"cluster {configuration.cluster_id} does not know the key {key.public.hex()}")
    answering = [report.node for report in reports if report.status is not None]
    testimonies = await fetch_testimonies(configuration, answering, timeout_s=timeout_s)
    offences = {x.key: x.offence for x in convictions}
    if any(number_of(report.status or {}, "evidence") for report in reports):
        auditor = Auditor(configuration, key, timeout_s=timeout_s)
        with contextlib.suppress(TimeoutError):  # The proofs that have arrived count.
            await asyncio.wait_for(auditor.run(), AUDIT_TIMEOUTS_MAX * timeout_s)
        offences |= {verdict.key: verdict.offence for verdict, _ in auditor.findings.proofs}
    known = [Problem(x.name, "convicted", f"it {offences[x.key]}") for x in configuration.nodes if x.key in offences]
    writers = [x.name for x in configuration.writers if x.key in offences and x.status != "revoked"]
    divergence = sample = disputed = None
    if deep:
        deep_s = max(timeout_s, DEEP_TIMEOUT_S_MIN)
        divergence, sample = await asyncio.gather(
            diverging(configuration, timeout_s=deep_s), spot_check(configuration, key, timeout_s=deep_s)
        )
        shards = divergence.undecided.union(*divergence.odd.values())
        doubting = {x.node.index for x in reports if number_of(x.status or {}, "keys_blocked")}
        stranding = {x.node.index for x in reports if number_of(x.status or {}, "keys_stranded")}
        evicting = {x.node.index for x in reports if number_of(x.status or {}, "evicted")}
        disputed = await disputed_keys(
            configuration, key, shards, doubting=doubting, stranding=stranding, evicting=evicting, timeout_s=deep_s
        )
        # A node that is down or recovering fails the spot check too. Report that as a further problem only if the node
        # lied.
        plain = judge(configuration, reports)
        known += [x for x in sample.problems if x.kind == "lies" or plain.gravest(x.node) is None]
        known += sample.slow
    health = judge(configuration, reports, known, testimonies=testimonies, trusted_writers=trusted_writers)
    return Examination(configuration, reports, health, writers, divergence, sample, disputed)


async def with_client(
    found: Examination, signed: SignedConfiguration, key: SigningKey | None, *, timeout_s: float
) -> Examination:
    """Return `found` after a real client has tried to connect with the cluster file `signed`."""
    if not found.health.works:
        return found
    is_encrypted = any(each.encryption == "client" for each in signed.configuration.namespaces)
    data_keys = DataKeys.generate() if is_encrypted else None  # The client decrypts nothing, but needs some.
    try:
        async with Client(signed, key=key, timeout=PATIENCE * timeout_s, data_keys=data_keys):
            return found
    except QuorumCacheError as problem:
        return replace(found, health=replace(found.health, client_problem=str(problem)))
