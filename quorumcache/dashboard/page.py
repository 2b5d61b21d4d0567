"""Renders the dashboard's page from page.html. Jinja escapes every value, so a node's text stays text."""

import re
import shlex
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import jinja2

from quorumcache.core.config import Configuration, warnings_of
from quorumcache.core.config.succession import changes
from quorumcache.dashboard.events import Happening
from quorumcache.dashboard.figures import LATENCY_MS_MAX, Sample, command_rows
from quorumcache.dashboard.plots import plots_of
from quorumcache.errors import ConfigurationError, printable
from quorumcache.files.signing import read_draft
from quorumcache.ops.durability import LOSS_REMEDY
from quorumcache.ops.examination import Examination
from quorumcache.ops.health import OVERLOAD_REMEDY
from quorumcache.ops.room import never_evicted
from quorumcache.ops.survey import NodeReport, number_of, table_of
from quorumcache.telemetry.node_status import StatusField

#: The words in a command that the operator has to replace, each with its explanation.
PLACEHOLDERS: Final = {
    "ADMIN_KEY_FILE": "the file with an administrator's key. init has written one to keys/admin.key.",
    "WRITER_KEY_FILE": "the file with a writer's key. init has written one to keys/writer-default.key.",
    "NODE_KEY_FILE": "the file with this node's key. init has written it to keys/node-NAME.key.",
    "DATA_DIRECTORY": "the --data-dir of its last start. If it had none, leave out --storage and --data-dir.",
    "FILE": "the file of the backup.",
    "NAMESPACE": "the namespace's name.",
    "BYTES": "the most bytes that this namespace may take in each node's memory.",
    "NEW_PUBLIC_KEY": "the new node's public key.",
    "HOST:PORT": "the address at which the new node will listen. The old node may keep running at its own.",
}

_templates: Final = jinja2.Environment(
    loader=jinja2.PackageLoader("quorumcache", "dashboard"),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_templates.filters["text"] = lambda value: printable(str(value)[:300])
_templates.filters["quoted"] = lambda path: shlex.quote(printable(str(path)))
_templates.filters["placeholders"] = lambda line: {x: PLACEHOLDERS[x] for x in shlex.split(line) if x in PLACEHOLDERS}
_templates.filters["words"] = lambda text: re.split(r"(\S*-\S*)", text)
_templates.filters["utc"] = lambda time_s: time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(time_s))
_templates.filters["number"] = lambda value: f"{value:,.1f}".removesuffix(".0") if value < 100 else f"{value:,.0f}"


@dataclass(frozen=True, slots=True)
class ConfigurationDraft:
    """A change of the configuration that is not applied yet. If `fault` is set, the file could not be read."""

    file: Path
    changes: tuple[str, ...] = ()
    signatures_count: int = 0
    fault: str = ""


def draft_in(file: Path, configuration: Configuration) -> ConfigurationDraft | None:
    """Return the draft in `file`, or None if there is no draft that would follow `configuration`."""
    if not file.exists():
        return None
    try:
        draft = read_draft(file)
    except ConfigurationError as error:
        return ConfigurationDraft(file, fault=str(error))
    if draft.configuration.previous != configuration.digest:
        return None
    return ConfigurationDraft(file, changes(draft.configuration, configuration), len(draft.signatures))


class _Node:
    """One node for the template. `numbers` has a number for every field of its status, whatever it has sent."""

    def __init__(self, found: Examination, report: NodeReport, usual_offset_us: int) -> None:
        status = report.status or {}
        self.numbers = defaultdict(float, {field: number_of(status, field) for field in status})
        self.info = report.node
        self.answers = report.status is not None
        # An unconfirmed report must not change a node's state, because any writer can make one.
        about = (*found.health.problems, *(x for x in found.health.notes if x.kind != "reported"))
        self.problems = [x for x in about if x.node == report.node.name]
        self.has_failed = found.health.gravest(report.node.name) is not None
        self.digest = printable(str(status.get("configuration"))[:8])
        storage: tuple[StatusField, ...] = ("storage", "durability")
        self.storage = ", ".join(str(status[x])[:16] for x in storage if x in status)
        self.is_current = status.get("configuration") == found.configuration.digest.hex()
        self.offset_ms = round((report.clock_offset_us - usual_offset_us) / 1000)
        differing = table_of(status, "differing")
        self.shards_differing = max((number_of(differing, peer) for peer in differing), default=0)


def render(
    found: Examination,
    samples: Sequence[Sample],
    draft: ConfigurationDraft | None,
    events: Sequence[Happening] = (),
    cluster_file: Path = Path("cluster.toml"),
) -> str:
    """Return the page about `found`, whose figures are the last of `samples`. Commands name `cluster_file`."""
    answering = {x.node.name: x.clock_offset_us for x in found.reports if x.status is not None}
    usual_offset_us = statistics.median_low(answering.values() or [0])
    return _templates.get_template("page.html").render(
        configuration=found.configuration,
        health=found.health,
        overload_remedy=OVERLOAD_REMEDY,
        convicted_writers=found.convicted_writers,
        nodes=[_Node(found, report, usual_offset_us) for report in found.reports],
        # A node that starts without its disk is empty. So offer a disk unless it is known that no node has one.
        has_disks=not answering or any(x.status and x.status.get("storage") == "sqlite" for x in found.reports),
        fewest_answering=min(len(answering.keys() & names) for names in found.health.groups),
        sample=samples[-1],
        latency_ms_max=LATENCY_MS_MAX,
        has_gateway=any(x.clients.has_gateway for x in samples),
        lookups=found.health.lookups_by_namespace(found.configuration),
        never_evicted=never_evicted(found.configuration, found.reports),
        commands=command_rows(found),
        events=events,
        plots=plots_of(samples),
        loss_remedy=LOSS_REMEDY,
        draft=draft,
        cluster_file=cluster_file,
        warnings=warnings_of(found.configuration),
    )
