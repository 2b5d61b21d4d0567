"""On a phone, numbers and states stay on one line, and long names wrap."""

from dataclasses import replace
from importlib import resources
from pathlib import Path

import pytest
from selenium import webdriver

from quorumcache.core.config import NamespaceInfo
from quorumcache.core.testimony import CommandFigures
from quorumcache.dashboard.figures import SampleHistory
from quorumcache.dashboard.page import render
from quorumcache.driver.runtime.reporter import figure_name
from quorumcache.ops.examination import Examination
from quorumcache.ops.health import judge
from quorumcache.ops.survey import NodeReport
from tests.support.browser import browser
from tests.support.cluster import START_US, configuration_of
from tests.support.testimonies import signed_claim

__all__ = ["browser"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

LONG = "a_long_name_" * 5
#: Returns each number, cell, figure and state that takes several lines.
BROKEN = r"""
const broken = [];
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
  const text = walker.currentNode, parent = text.parentElement;
  if (parent.closest("code, .name") || text.data.includes("a_long_name")) continue;
  const isWhole = parent.closest("td, .value, article .state, figcaption b, time");
  for (const found of text.data.matchAll(isWhole ? /\S.*\S/g : /\d[\d,.]*\d/g)) {
    const range = new Range();
    range.setStart(text, found.index);
    range.setEnd(text, found.index + found[0].length);
    if (new Set([...range.getClientRects()].map((x) => x.top)).size > 1) broken.push(found[0]);
  }
}
return broken;
"""
#: Returns the number of options in commands and advice, and those that take several lines.
BROKEN_OPTIONS = r"""
const options = [];
const walker = document.createTreeWalker(document.querySelector("#problems"), NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
  for (const found of walker.currentNode.data.matchAll(/--[a-z-]+|replace-node/g)) {
    const range = new Range();
    range.setStart(walker.currentNode, found.index);
    range.setEnd(walker.currentNode, found.index + found[0].length);
    options.push([found[0], new Set([...range.getClientRects()].map((x) => x.top)).size]);
  }
}
return [options.length, options.filter(([, lines]) => lines > 1)];
"""
#: Returns the least distance between the texts of two neighbours in the tables of Redis commands.
GAP = """
function box(cell) {
  const range = new Range();
  range.selectNodeContents(cell);
  return range.getBoundingClientRect();
}
const cells = [...document.querySelectorAll("#commands :is(td, th):nth-child(n + 3)")];
return Math.min(...cells.map((cell) => box(cell).left - box(cell.previousElementSibling).right));
"""


def page_with_long_names() -> str:
    four = configuration_of()
    nodes = tuple(replace(node, name=f"{LONG}{node.index}") for node in four.nodes)
    cluster = replace(four, nodes=nodes, namespaces=(*four.namespaces, NamespaceInfo(LONG)))
    well = {"configuration": cluster.digest.hex(), "clock_us": START_US, "entries": 12_345_678}
    reports = [NodeReport(node, well if node.index else None, "no answer") for node in cluster.nodes]
    testimony = signed_claim(
        "w1",
        None,
        counts={"operations": 1_234_567, "client_hits": 200_000, "client_misses": 500_000},
        namespaces={LONG: 1_234_567, figure_name("hits", LONG): 200_000, figure_name("misses", LONG): 500_000},
        latencies_us={5_000_000: 9},
        commands={"georadiusbymember_ro": CommandFigures(1_234_567, 9, 1_234_567, 2_500_000, 5_000_000)},
    )
    found = Examination(cluster, reports, judge(cluster, reports, testimonies=[testimony]), [], None, None)
    history = SampleHistory()
    history.add(found, 0)
    return render(found, history.samples, None)


@pytest.mark.parametrize("width", [360, 390])
def test_only_names_wrap(browser: webdriver.Chrome, tmp_path: Path, width: int) -> None:
    (tmp_path / "page.html").write_text(page := page_with_long_names(), encoding="utf-8")
    (tmp_path / "page.css").write_bytes((resources.files("quorumcache.dashboard") / "page.css").read_bytes())
    device = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", device)
    browser.get((tmp_path / "page.html").as_uri())
    assert "<td>28.6 %</td>" in page
    assert "<td>GEORADIUSBYMEMBER_RO</td>" in page
    assert browser.execute_script(BROKEN) == []
    count, broken = browser.execute_script(BROKEN_OPTIONS)
    assert (count >= 6, broken) == (True, [])
    assert browser.execute_script(GAP) >= 6
    assert browser.execute_script("const x = document.querySelector('.scroll'); return x.scrollWidth <= x.clientWidth")
    assert browser.execute_script("return document.documentElement.scrollWidth") <= width
