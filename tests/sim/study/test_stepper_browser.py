"""The page that steps through a run, in Chromium. Screenshots go to the test's temporary directory."""

import random
from pathlib import Path

import pytest
from msgspec.structs import replace
from selenium import webdriver
from selenium.webdriver.support.select import Select
from selenium.webdriver.support.wait import WebDriverWait

import sim
from quorumcache.core import messages as m
from quorumcache.core.model import SALT_BYTES
from tests.support.browser import browser, photograph

__all__ = ["browser"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

KEY = "</script><img src=x onerror=alert(1)><!--"
VALUE = "<svg onload=alert(2)>&amp;$data\"'"
NAME = "<b>lie</b>"


def markup(_node: sim.Liar, _source: int, _request: m.Request, honest: m.Reply) -> m.Reply:
    """Replace each value with HTML."""
    if not isinstance(honest, m.ReadFullReply) or honest.answers[0].entry is None:
        return honest
    entry = replace(honest.answers[0].entry, salted=bytes(SALT_BYTES) + VALUE.encode())
    return replace(honest, answers=[m.FullAnswer(entry, 0)])


markup.__name__ = NAME


def calls(_draw: random.Random) -> list[sim.Call]:
    return [sim.Call(0.1, "write", KEY), sim.Call(0.3, "read", KEY)]


def test_a_reader_steps_through_a_run_whose_texts_are_html(browser: webdriver.Chrome, tmp_path: Path) -> None:
    def text(element: str) -> str:
        return browser.find_element("id", element).get_property("textContent")

    def press(*keys: str) -> None:
        webdriver.ActionChains(browser).send_keys(*keys).perform()

    story = f"at 0 s cut n0; at 0 s let n1 n2 lie {NAME}; at 1 s end"
    run = sim.run(majority=True, nodes=3, timeline=story, lies=[markup], workload=calls)
    page = tmp_path / "run.html"
    run.save_page(page)
    browser.get(page.as_uri())
    assert browser.title == text("title") == "Seed 0: integrity is violated"
    assert text("position").startswith("Step 1 of ")

    press("x")
    assert text("text") == f"Client 0 sends ReadFull {KEY} to n0. The network loses the message."
    assert browser.find_elements("css selector", "#diagram .lost .cross")
    browser.find_element("id", "lie").click()
    assert f"ReadFullReply “{VALUE}” to client 1. This is the lie “{NAME}”." in text("text")
    assert "The honest answer was ReadFullReply “0 by 0”." in text("text")
    assert f"LIE {NAME}: " in browser.find_element("css selector", "#diagram .reply.lie .label").text
    at_lie = text("position")
    press(webdriver.Keys.RIGHT)
    assert text("position") != at_lie
    press(webdriver.Keys.LEFT)
    assert text("position") == at_lie
    photograph(browser, tmp_path / "lie")

    browser.find_element("id", "follow").click()
    chosen = Select(browser.find_element("id", "operation")).first_selected_option.text
    assert chosen == f"1: client 1, read {KEY}: violates integrity"
    assert "client 0" not in text("diagram")
    WebDriverWait(browser, 60).until(lambda _: "operation=1" in browser.current_url)
    shown = text("position")
    browser.refresh()
    assert text("position") == shown

    press("p")
    WebDriverWait(browser, 60).until(lambda _: "finds a violation" in text("text") and text("play") == "Play")
    browser.get(f"{page.as_uri()}#step=9999999&operation=constructor")
    WebDriverWait(browser, 60).until(lambda _: "client 0" in text("diagram"))

    assert len(browser.find_elements("css selector", "img, svg, script, b")) == 4, "only the page's own elements"
    assert browser.execute_script("return performance.getEntriesByType('resource').length") == 0
    assert browser.get_log("browser") == []
