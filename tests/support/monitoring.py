"""Reads the pages that Prometheus and probes read, and the queries in deploy/."""

import asyncio
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import aiohttp
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"


async def get(url: str) -> tuple[int, str]:
    """Return the status and the text of a page."""
    async with aiohttp.ClientSession() as http, http.get(url, ssl=False) as response:
        return response.status, await response.text()


def series_of(page: str) -> dict[str, float]:
    """Return the samples in a page of metrics. For example, `quorumcache_x{kind="read"} 3` gives `{"x read": 3}`."""
    return {
        " ".join([sample.name.removeprefix("quorumcache_"), *sample.labels.values()]): sample.value
        for family in text_string_to_metric_families(page)
        for sample in family.samples
    }


async def until(condition: Callable[[], object]) -> None:
    """Wait until a condition holds."""
    for _ in range(3000):
        if condition():
            return
        await asyncio.sleep(0.02)
    raise TimeoutError


def alert_rules() -> list[dict[str, str]]:
    """Return the recording rules and the alerts."""
    return yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text())["groups"][0]["rules"]


def grafana_queries() -> list[str]:
    """Return the queries of all panels, with values for Grafana's variables."""
    panels = json.loads((DEPLOY / "grafana/quorumcache.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    return [query.replace("$cluster", "example").replace("$__rate_interval", "1m") for query in queries]


def program(name: str) -> str:
    """Return the path of an outside program, or skip the test."""
    return shutil.which(name) or pytest.skip(f"{name} is not installed: see docs/internals/tests.md")
