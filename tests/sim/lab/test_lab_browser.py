"""The lab and the stepper, in JupyterLab and Chromium. Screenshots go to the test's temporary directory."""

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
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.select import Select
from selenium.webdriver.support.wait import WebDriverWait

from quorumcache.net.serving.http_server import free_ports
from tests.repository.test_notebooks import CHECKS
from tests.support.browser import browser

__all__ = ["browser"]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("jupyterlab"), reason="needs JupyterLab: make lab")]

FOLDER = Path(__file__).parents[3] / "notebooks"
PICTURE = "//*[contains(@class, 'jp-RenderedImage')]/img"
#: Whether the notebook shows the whole height of an element, without scrolling.
IS_IN_VIEW = """
const own = arguments[0].getBoundingClientRect();
const view = arguments[0].closest('.jp-WindowedPanel-outer').getBoundingClientRect();
return own.height > 0 && view.top <= own.top && own.bottom <= view.bottom;
"""


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    shutil.copytree(FOLDER, tmp_path, dirs_exist_ok=True)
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
            yield f"http://127.0.0.1:{port}/lab/tree/{{}}?token={token}"
        finally:
            server.terminate()


def find(browser: webdriver.Chrome, path: str) -> WebElement:
    return WebDriverWait(browser, 120).until(lambda _: browser.find_element("xpath", path))


def open_on_a_laptop(browser: webdriver.Chrome, address: str) -> None:
    """Open a notebook on a screen of 1366 by 768 pixels, of which the browser's own bars take some."""
    screen = {"width": 1366, "height": 660, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
    browser.get(address)
    find(browser, "//span[contains(., '| Idle')]")
    no_popups = "<style>.Toastify {display: none}</style>"
    browser.execute_script("document.head.insertAdjacentHTML('beforeend', arguments[0])", no_popups)


def test_a_reader_sees_the_controls_and_the_vote(address: str, browser: webdriver.Chrome, tmp_path: Path) -> None:
    def see(text: str, name: str) -> None:
        """Wait until the picture says `text`, also in the saved notebook."""

        def is_saved(_browser: object) -> bool:
            browser.execute_script("return jupyterapp.shell.currentWidget.context.save()")
            return text in (tmp_path / "00_simulated_lab.ipynb").read_text()

        WebDriverWait(browser, 120).until(is_saved)
        browser.save_screenshot(tmp_path / f"{name}.png")
        for path in ("//button[.='Write']", PICTURE):
            assert browser.execute_script(IS_IN_VIEW, find(browser, path)), path

    def choose(text: str) -> None:
        Select(find(browser, f"//select[option[@value='{text}']]")).select_by_value(text)

    def tick(label: str) -> None:
        find(browser, f"//label[contains(., '{label}')]/input").click()

    open_on_a_laptop(browser, address.format("00_simulated_lab.ipynb"))
    find(browser, PICTURE)
    browser.save_screenshot(tmp_path / "saved.png")
    browser.execute_script("jupyterapp.commands.execute('notebook:run-all-cells')")
    write = find(browser, "//button[.='Write']")
    WebDriverWait(browser, 30).until(lambda _: browser.execute_script(IS_IN_VIEW, find(browser, PICTURE)))
    assert browser.execute_script(IS_IN_VIEW, write)  # A click would scroll.
    write.click()
    see("outvote n3. The reader gets Ada 3.", "outvoted")
    for label in ("cut off n0", "stop n1"):
        tick(label)
    see("The reader gets Unavailable.", "broken")
    for label in ("cut off n0", "stop n1"):
        tick(label)
    find(browser, "//button[.='Wait 10 s']").click()
    for node in ("n0", "n1", "n2"):
        choose(f"{node} makes up a value")
    see("The reader gets forge, which is wrong.", "fooled")
    tick("verify signatures")
    see("The reader rejects", "verified")
    for node in ("n0", "n1", "n2"):
        choose(f"{node} tells the truth")
    choose("counter: both additions count")
    find(browser, "//button[.='Two writers collide']").click()
    see("The reader gets 3.", "counter")
    choose("n3 tells the truth")
    find(browser, "(//label[contains(., 'split')]/input)[4]").click()
    find(browser, "//button[.='Two writers collide']").click()
    see("3 of 4 nodes agree. The reader gets 4.", "split")


@pytest.mark.parametrize("name", ["07_write_a_reader", "10_write_a_cart"])
def test_a_student_sees_the_failing_run_and_passes_with_the_answer(
    name: str, address: str, browser: webdriver.Chrome, tmp_path: Path
) -> None:
    open_on_a_laptop(browser, address.format(f"{name}.ipynb"))
    browser.execute_script("return jupyterapp.commands.execute('notebook:run-all-cells')")
    browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", picture := find(browser, PICTURE))
    WebDriverWait(browser, 30).until(lambda _: browser.execute_script(IS_IN_VIEW, picture))
    browser.save_screenshot(tmp_path / "failed.png")
    change = "jupyterapp.shell.currentWidget.model.cells.get(1).sharedModel.setSource(arguments[0])"
    browser.execute_script(change, CHECKS[name]["exercise"])
    browser.execute_script("jupyterapp.commands.execute('notebook:run-all-cells')")
    find(browser, "//pre[starts-with(., 'Passed: none of')]")
    browser.save_screenshot(tmp_path / "passed.png")


def test_the_split_graph_and_its_table_fit_one_screen(address: str, browser: webdriver.Chrome, tmp_path: Path) -> None:
    open_on_a_laptop(browser, address.format("09_partition.ipynb"))
    browser.set_script_timeout(120)
    browser.execute_script("return jupyterapp.commands.execute('notebook:run-all-cells')")
    table = find(browser, "//table[contains(., 'Ada, healed')]")
    browser.execute_script("arguments[0].scrollIntoView({block: 'start'})", find(browser, PICTURE))
    browser.save_screenshot(tmp_path / "table.png")
    WebDriverWait(browser, 30).until(lambda _: browser.execute_script(IS_IN_VIEW, table))


def test_the_stepper_fits_the_screen_and_jumps_to_the_lie(
    address: str, browser: webdriver.Chrome, tmp_path: Path
) -> None:
    open_on_a_laptop(browser, address.format("04_lying_nodes.ipynb"))
    browser.execute_script("jupyterapp.commands.execute('notebook:run-all-cells')")
    frame = find(browser, "//iframe[@srcdoc]")
    browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", frame)
    WebDriverWait(browser, 30).until(lambda _: browser.execute_script(IS_IN_VIEW, frame))
    browser.switch_to.frame(frame)
    button = find(browser, "//button[starts-with(., 'Next lie: step')]")
    step = button.text.split()[-1]
    button.send_keys(webdriver.Keys.ENTER)
    find(browser, f"//*[@id='now'][contains(., 'Step {step} of')][contains(., 'This is the lie')]")
    assert browser.execute_script("return document.documentElement.scrollHeight <= innerHeight")
    browser.switch_to.default_content()
    browser.save_screenshot(tmp_path / "stepper.png")
    assert not [entry for entry in browser.get_log("browser") if "srcdoc" in entry["message"]]


@pytest.mark.timeout(600)
def test_real_nodes_outlive_an_interrupted_cell(address: str, browser: webdriver.Chrome, tmp_path: Path) -> None:
    def command(name: str) -> None:
        browser.execute_script("jupyterapp.commands.execute(arguments[0])", name)

    def see(text: str) -> None:
        outputs = "jupyterapp.shell.currentWidget.model.toJSON().cells.map(cell => cell.outputs)"
        WebDriverWait(browser, 180).until(lambda _: text in browser.execute_script(f"return JSON.stringify({outputs})"))
        browser.save_screenshot(tmp_path / f"{text}.png")

    open_on_a_laptop(browser, address.format("02_real_faults.ipynb"))
    command("notebook:clear-all-cell-outputs")
    waiting = {"cell_type": "code", "source": "import time; print('waiting', flush=True); time.sleep(600)"}
    browser.execute_script("jupyterapp.shell.currentWidget.model.sharedModel.insertCell(3, arguments[0])", waiting)
    for _ in range(4):
        command("notebook:run-cell-and-select-next")
    see("waiting")
    command("notebook:interrupt-kernel")
    see("KeyboardInterrupt")
    find(browser, "//span[contains(., '| Idle')]")
    for _ in range(14):
        command("notebook:run-cell-and-select-next")
    see("of 5 judged reads")
    command("notebook:run-all-below")
    see("availability")
