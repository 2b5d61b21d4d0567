"""The page has the right figures, and nothing that a node sends can break it."""

import html
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from quorumcache.core.config import Configuration, SignedConfiguration, amend
from quorumcache.core.testimony import (
    ACCUSATIONS_MAX,
    FIGURES_MAX,
    TESTIMONY_BYTES_MAX,
    Accusation,
    CommandFigures,
    sign_testimony,
)
from quorumcache.dashboard.events import Events
from quorumcache.dashboard.figures import CommandRow, SampleHistory, client_figures, command_rows
from quorumcache.dashboard.page import ConfigurationDraft, draft_in, render
from quorumcache.dashboard.server import Dashboard
from quorumcache.driver.runtime.reporter import HOT_NAMESPACES_MAX, REPORTED_COMMANDS_MAX, figure_name
from quorumcache.files.signing import write_draft
from quorumcache.net.dialing.peers import open_http
from quorumcache.ops.examination import Examination
from quorumcache.ops.health import Problem, judge
from quorumcache.ops.survey import NodeReport
from tests.support.cluster import START_US, configuration_of
from tests.support.testimonies import claim, signed_claim

FOUR = configuration_of()
WELL = {"configuration": FOUR.digest.hex(), "clock_us": START_US}


def _found(*testimonies: bytes, first: dict[str, Any] | None = WELL, rest: dict[str, Any] | None = WELL) -> Examination:
    reports = [NodeReport(node, rest if node.index else first, "<img src=x>\ud800") for node in FOUR.nodes]
    return Examination(FOUR, reports, judge(FOUR, reports, testimonies=testimonies), [], None, None)


def _page(found: Examination, draft: ConfigurationDraft | None = None) -> str:
    history = SampleHistory()
    history.add(_found(), 0)
    history.add(found, 5)
    return _without_spans(render(found, history.samples, draft).encode().decode())


def _without_spans(page: str) -> str:
    return re.sub(r'<span class="word">(.*?)</span>', r"\1", page)


def test_each_client_process_counts_once_with_its_latest_figures() -> None:
    found = _found(
        signed_claim("w1", None, at_us=START_US - 1, counts={"reads_fast": 1000}),
        signed_claim("w1", None, counts={"reads_fast": 75}, latencies_us={1000: 98}, namespaces={"test": 7, "<b>": 9}),
        signed_claim("w1", None, process=1, counts={"reads_settled": 25}, latencies_us={5000: 1, 9000: 1}),
        signed_claim("w2", at_us=START_US - 60_000_000, counts={"reads_fast": 1000}),
    )
    figures = client_figures(found)
    assert (figures.processes_count, figures.full_reads_percent, figures.p99_ms) == (2, 25, 5)
    assert figures.namespaces == {"test": 7}
    assert "25 full, 75 fast" in _page(found)


@pytest.mark.parametrize(("bound_us", "shown"), [(5_000_000, "≤ 5,000 ms"), (60_000_000, "&gt; 5,000 ms")])
def test_the_last_latency_bucket_is_shown_as_more_than_five_seconds(bound_us: int, shown: str) -> None:
    page = _page(_found(signed_claim("w1", None, counts={"operations": 9}, latencies_us={bound_us: 9})))
    assert shown in page
    assert "60,000" not in page


def test_overloaded_nodes_and_clients_are_shown_with_what_helps() -> None:
    assert "overloaded" not in _page(_found())
    page = _page(_found(signed_claim("w1", None, counts={"overloaded": 1200}), first=WELL | {"delay_s": 0.3}))
    assert "n0: overloaded" in page
    assert "1,200 refused calls" in page
    assert page.count("Call less often") == 2


def test_counts_survive_a_node_restart_and_samples_are_kept_for_an_hour() -> None:
    history = SampleHistory()
    for time_s, evicted in ((0, 500), (30, 520), (60, 3), (95, 4)):
        history.add(_found(first=WELL | {"evicted": evicted}), time_s)
    assert [x.most("evicted") for x in history.samples] == [0, 20, 23, 4]
    history.add(_found(), 3670)
    assert [x.time_s for x in history.samples] == [95, 3670]


@pytest.mark.parametrize("junk", ["<img src=x>\ud800", None, -1e17, 1e-300, float("nan"), 10**30, [1], {"FULL": "x"}])
def test_any_status_is_shown_as_text(junk: object) -> None:
    fields = "configuration epoch clock_us bytes_used bytes_max evicted refused differing disk_bytes disk_free_bytes"
    fields += " storage durability empty_start"
    page = _page(_found(first=dict.fromkeys(fields.split(), junk)))
    assert "One more failure stops it" in page
    assert "<img" not in page


def test_the_page_works_if_no_node_answers() -> None:
    page = _page(_found(first=None, rest=None))
    assert "No node answers" in page
    assert "&lt;img src=x&gt;" in page


def test_convictions_and_drafts_come_with_their_commands(tmp_path: Path) -> None:
    file, after, found = tmp_path / "next.toml", amend.retire_writer(FOUR, "w3"), _found()
    write_draft(file, SignedConfiguration(after))
    health = judge(FOUR, found.reports, [Problem("n1", "convicted", "")])
    page = _page(replace(found, health=health, convicted_writers=["w2"]), draft_in(file, FOUR))
    for text in ("n1, w2", "admin replace-node n1", "admin revoke-writer w2", f"admin sign {file}", "w3"):
        assert text in page
    assert draft_in(file, after) is None
    file.write_text("[")
    assert str(file) in _page(found, draft_in(file, FOUR))


async def test_other_sites_cannot_read_the_page(tmp_path: Path) -> None:
    async def examine(_trusted: Configuration) -> Examination:
        return _found()

    dashboard = Dashboard(FOUR, examine, port=0, cluster_file=tmp_path / "cluster.toml")
    await dashboard.start()
    try:
        async with open_http() as http:
            for headers, status in (({}, 200), ({"Host": "other.test"}, 421), ({"Sec-Fetch-Site": "cross-site"}, 403)):
                for path in ("", "page.js", "page.css"):
                    async with http.get(dashboard.url + path, headers=headers) as response:
                        assert response.status == status
    finally:
        await dashboard.stop()


def test_the_page_says_what_the_data_survives_and_that_some_was_lost() -> None:
    kept = WELL | {"storage": "sqlite", "durability": "process"}
    page = _page(_found(first=kept, rest=kept))
    assert "but not a power cut" in page
    assert "lost" not in page
    emptied = kept | {"empty_start": {"started_us": START_US - 1}}
    page = _page(_found(first=emptied, rest=emptied))
    for text in ("It works, but it has lost data", "Data was lost", "quorumcache restore"):
        assert text in page


def test_gateways_add_up_to_a_hit_ratio_and_to_figures_by_command() -> None:
    get, slow = CommandFigures(90, 90, 90_000, 2500, 5000), CommandFigures(10, 10, 110_000, 25_000, 60_000_000)
    inner = CommandFigures(500, 0, 0, 0, 0)
    found = _found(
        signed_claim("w1", None, counts={"hits": 70, "misses": 20}, commands={"get": get, "<img src=x>": inner}),
        signed_claim("w1", None, process=1, counts={"hits": 10}, commands={"get": slow}),
        signed_claim("w2", None, counts={"missed": 167}),
    )
    assert client_figures(found).redis_lookups.percent == 80
    assert command_rows(found)[1] == CommandRow("get", 100, 2, 25, 60_000)
    page = _page(found)
    assert "80 hits, 20 misses" in page
    assert "<IMG" not in page


def test_the_hit_ratio_is_shown_for_each_namespace_and_redis_only_with_a_gateway() -> None:
    figures = {figure_name("hits", "test"): 3, figure_name("misses", "test"): 1}
    page = _page(_found(signed_claim("w1", None, counts={"client_hits": 3, "client_misses": 2}, namespaces=figures)))
    assert "60 %" in page
    assert "3 hits, 2 misses" in page
    assert "<td>75 %</td>" in page
    assert "Redis" not in page
    assert "#commands" not in page


@pytest.mark.parametrize("is_gateway", [True, False])
def test_the_largest_testimony_is_accepted(is_gateway: bool) -> None:
    lies = [Accusation(bytes(32), "withheld_value", START_US, 1 << 31)] * ACCUSATIONS_MAX
    counts = {f"outcome{number:05}": 1 << 31 for number in range(16)}
    names = {f"{number:064}": 1 << 31 for number in range(HOT_NAMESPACES_MAX)}
    figures = CommandFigures(1 << 31, 1 << 31, 1 << 50, 60_000_000, 60_000_000)
    commands = {f"{number:020}": figures for number in range(2 * REPORTED_COMMANDS_MAX)}
    if not is_gateway:
        names |= {figure_name(event, name): 1 << 31 for name in names for event in ("hits", "misses")}
        commands = {}
    assert len(names) <= FIGURES_MAX
    buckets = dict.fromkeys(range(1 << 20, (1 << 20) + 16), 1 << 31)
    largest = claim("w1", None, process=1 << 60, counts=counts, namespaces=names, latencies_us=buckets)
    largest = structs.replace(largest, accusations=lies, commands=commands)
    assert len(sign_testimony(FOUR, largest, lambda message: bytes(64))) <= TESTIMONY_BYTES_MAX


def test_each_change_is_one_event() -> None:
    events, well = Events(), _found(first=WELL | {"uptime_s": 50})
    accused = replace(well, health=judge(FOUR, well.reports, [Problem("n0", "accused", "it lied")]))
    later = replace(well, configuration=amend.retire_writer(FOUR, "w3"))
    for time_s, found in enumerate((well, _found(), accused, _found(first=None), _found(first=None), well, later)):
        events.add(found, time_s)
    assert [(event.time_s, event.text.partition(" (")[0][:28]) for event in reversed(events.latest)] == [
        (0, "The dashboard started in epo"),
        (1, "n0 restarted"),
        (2, "n0: accused"),
        (3, "n0: down"),
        (5, "n0 is back"),
        (5, 'n0 has left the state "accus'),
        (6, "Epoch 2 began: writer w3"),
    ]
    history = SampleHistory()
    history.add(well, 0)
    assert "n0: down (&lt;img" in render(well, history.samples, None, events.latest)


def test_each_command_names_the_cluster_and_no_count_is_negative() -> None:
    history = SampleHistory()
    history.add(found := _found(first=None, rest=None), 0)
    page = render(found, history.samples, None, cluster_file=Path("/srv/my cluster/cluster.toml"))
    commands = re.findall(r'<code id="code-.*?">(.*?)</code>', _without_spans(page))
    commands = [each for each in commands if "new.key" not in each]  # These run on another machine.
    assert commands
    assert all(html.unescape(each).endswith(" --cluster '/srv/my cluster/cluster.toml'") for each in commands)
    assert '<dt>Failures left</dt><dd class="value">0</dd>' in page
    assert "3 too many in the group" in page
    assert "-3" not in page


def test_the_page_says_that_gateways_count_as_clients() -> None:
    page = _page(_found(signed_claim("w1", None, counts={"operations": 9})))
    assert "9 operations of 1 client, including gateways" in page
    assert "the gateways' own calls" in page
