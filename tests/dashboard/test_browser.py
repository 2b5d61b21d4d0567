"""The dashboard in Chromium, with a lying, a slow and a dead node. Screenshots go to the test's temporary directory."""

import asyncio
import sys
from pathlib import Path

import pytest
from selenium import webdriver

from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.testing import LocalCluster
from tests.support.backups import redis_over
from tests.support.browser import browser, photograph

__all__ = ["browser"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


async def test_a_lying_a_slow_and_a_dead_node(browser: webdriver.Chrome, tmp_path: Path) -> None:
    async def shows(element: str, text: str) -> None:
        script = "return document.getElementById(arguments[0]).innerText"
        async with asyncio.timeout(120):
            while text not in await asyncio.to_thread(browser.execute_script, script, element):
                await client.set_many({f"<b>{i}": b"value" for i in range(20)})
                await client.get_many([f"<b>{i}" for i in range(25)])
                await asyncio.sleep(1)
                if element != "commands":
                    continue  # With three faulty nodes, a transaction takes longer than redis-py waits.
                pipe = redis.pipeline(transaction=False).set("page", "text", ex=60).incr("visits")
                await pipe.hset("user", "name", "Ada").zadd("scores", {"Ada": 1}).execute()
                await asyncio.gather(*(redis.get("page" if i else "none") for i in range(8)), redis.hgetall("user"))

    spaces = [NamespaceInfo("exact", "exact")]
    async with (
        LocalCluster(f=2, byzantine={2: "honest", 4: "honest"}, namespaces=spaces, max_skew=1) as cluster,
        redis_over(await cluster.client()) as redis,
    ):
        client = await cluster.client()
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        command = ("-m", "quorumcache.cli", "dashboard", "--cluster", tmp_path, "--port", "0", "--timeout", "10")
        process = await asyncio.create_subprocess_exec(sys.executable, *command, stderr=asyncio.subprocess.PIPE)
        try:
            await asyncio.to_thread(browser.get, (await process.stderr.readline()).decode().split()[-1])
            await shows("verdict", "It survives 2 more failures")
            await shows("namespaces", "default")
            await shows("commands", "HGETALL")
            await asyncio.to_thread(photograph, browser, tmp_path / "well")

            await cluster.make_byzantine(2, "forged-value")
            await shows("problems", "quorumcache admin replace-node n2")
            # The keyboard reaches the command, and the focus stays there while the page changes.
            webdriver.ActionChains(browser).send_keys(8 * webdriver.Keys.TAB, webdriver.Keys.ENTER).perform()
            await cluster.make_byzantine(4, "slow")
            await cluster.kill(5)
            for node, state in (("n2", "accused"), ("n4", "slow"), ("n5", "down"), ("n0", "up")):
                await shows(f"node-{node}", state)
            await shows("verdict", "One more failure stops it")
            await shows("events", "n5: down")
            assert browser.execute_script("return document.activeElement.id") == "copy-n2-accused"
            browser.set_permissions("clipboard-read", "granted")
            copied = browser.execute_script("return navigator.clipboard.readText()")
            assert copied.startswith("quorumcache admin replace-node n2")
            await asyncio.to_thread(photograph, browser, tmp_path / "faults")
            assert browser.get_log("browser") == []
        finally:
            process.terminate()
            _, errors = await process.communicate()
        assert process.returncode == 0
        assert [b"INFO the dashboard has stopped" in line for line in errors.splitlines()] == [True], errors
        await shows("stale", "The dashboard does not answer")
