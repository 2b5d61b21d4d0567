"""The notebook with the live cluster, in JupyterLab and Chromium. Screenshots go to the test's temporary directory."""

import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.webdriver.support.select import Select
from selenium.webdriver.support.wait import WebDriverWait

from quorumcache.net.http_server import free_ports
from tests.support.browser import browser

__all__ = ["browser"]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("jupyterlab"), reason="needs JupyterLab: make lab")]

NOTEBOOK = Path(__file__).parents[3] / "notebooks" / "00_live_cluster.ipynb"


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    shutil.copy(NOTEBOOK, tmp_path)
    (port,), token, log = free_ports(1), secrets.token_hex(), tmp_path / "log"
    own = {f"JUPYTER_{kind}_DIR": str(tmp_path / ".jupyter") for kind in ("CONFIG", "DATA", "RUNTIME")}
    command = [sys.executable, "-m", "jupyterlab", "--no-browser", "--allow-root", "--expose-app-in-browser"]
    command += ["--ip=127.0.0.1", f"--port={port}", "--LabApp.extension_manager=readonly", "--LabApp.news_url=None"]
    command += ["--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate"]
    environment = os.environ | own | {"JUPYTER_TOKEN": token}
    with log.open("w") as file, subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=file) as server:
        try:
            WebDriverWait(log, 120).until(lambda _: "is running at" in log.read_text() or server.poll() is not None)
            assert server.poll() is None, log.read_text()
            yield f"http://127.0.0.1:{port}/lab/tree/{NOTEBOOK.name}?token={token}"
        finally:
            server.terminate()


def test_a_reader_breaks_the_cluster_and_steps_through_a_run(
    address: str, browser: webdriver.Chrome, tmp_path: Path
) -> None:
    wait = WebDriverWait(browser, 90)

    def find(path: str):
        found = wait.until(lambda _: browser.find_element("xpath", path))
        browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", found)
        return found

    def see(text: str) -> None:
        find(f"//*[@class='widget-html-content'][contains(., '{text}')]")

    browser.set_window_size(1300, 1300)
    browser.get(address)
    find("//*[contains(@class, 'jp-RenderedImage')]/img")
    find("//span[contains(., '| Idle')]")
    browser.save_screenshot(tmp_path / "saved.png")
    browser.execute_script("jupyterapp.commands.execute('notebook:run-all-cells')")

    browser.switch_to.frame(find("//iframe[@srcdoc]"))
    find("//*[@id='position'][contains(., 'Step 1 of')]")
    find("//button[@id='lie']").send_keys(webdriver.Keys.ENTER)
    find("//*[@id='text'][contains(., 'This is the lie')]")
    browser.switch_to.default_content()
    browser.save_screenshot(tmp_path / "stepper.png")

    see("n0 holds Ada 1 (cut off)")
    find("//label[contains(., 'stop n1')]/input").click()
    see("The reader gets Unavailable")
    browser.save_screenshot(tmp_path / "broken.png")
    for label in ("stop n1", "cut off n0"):
        find(f"//label[contains(., '{label}')]/input").click()
    find("//button[.='Wait 10 s']").click()
    Select(find("(//select[option[@value='stale']])[4]")).select_by_value("forged-value")
    Select(find("//select[option[contains(., 'siblings')]]")).select_by_index(1)
    find("//button[.='Two writers collide']").click()
    see("n3 holds Ada 3 + Bob 3 (lies told")
    see("The reader gets Ada 3 + Bob 3")

    def has_saved_picture(_browser: object) -> bool:
        browser.execute_script("return jupyterapp.shell.currentWidget.context.save()")
        return "<a lab whose reader gets Ada 3 + Bob 3>" in (tmp_path / NOTEBOOK.name).read_text()

    wait.until(has_saved_picture)
    browser.save_screenshot(tmp_path / "collided.png")
    assert not [entry for entry in browser.get_log("browser") if "srcdoc" in entry["message"]]
