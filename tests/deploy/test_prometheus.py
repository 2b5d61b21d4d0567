"""A real Prometheus scrapes the services of compose.yaml, which run here as processes on loopback."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import pytest
import redis
import yaml

from quorumcache.net.serving.http_server import free_ports
from tests.support.monitoring import DEPLOY, alert_rules, get, grafana_queries, program, until

NODES = ("n0", "n1", "n2", "n3")
#: These have series only while something is wrong.
ONLY_IN_TROUBLE = re.compile("problem|complaints|convicted|forward_lag|differing|empty_nodes|outbox")


class Services:
    """The processes, with a directory for each volume, and with alerts that fire without delay."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self.stack, self.processes = root, stack, {}
        names = (*NODES, "gateway", "agent", "redis", "http", "prometheus")
        self.at = at = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.environment = os.environ | {"PATH": path, "QUORUMCACHE_CLUSTER": "."}
        for name in (*NODES, "gateway", "admin", "prometheus"):
            (root / name).mkdir()
        found = ["sh", DEPLOY / "found.sh", ",".join(at[name] for name in NODES), str(os.getuid())]
        for _ in range(2):  # Each `compose up` runs found.sh, so a second run must work.
            subprocess.run(found, cwd=root, env=self.environment, check=True)
        (root / "agent").symlink_to("gateway")
        self.sockets = stack.enter_context(tempfile.TemporaryDirectory())
        for name in (*NODES, "gateway", "agent"):
            self.start(name)
        self._run("admin", "quorumcache", "http", "--port", at["http"].split(":")[1], "--log-format", "json")

        settings = (DEPLOY / "prometheus/prometheus.yml").read_text().replace("15s", "2s")
        settings = settings.replace('"gateway:7412"', '"gateway:7412", "http:7412"')
        (root / "prometheus/prometheus.yml").write_text(re.sub(r"(\w+):741\d", lambda x: at[x[1]], settings))
        rules = (DEPLOY / "prometheus/alerts.yml").read_text()
        (root / "prometheus/alerts.yml").write_text(re.sub(r"for: \w+", "for: 0s", rules))
        self._run(
            "prometheus",
            program("prometheus"),
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            f"--web.listen-address={at['prometheus']}",
        )

    def start(self, name: str) -> None:
        command = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"][name]["command"]
        command = command.replace("0.0.0.0 --port 6379", self.at["redis"].replace(":", " --port "))
        command = command.replace("/run/quorumcache", self.sockets).replace("10001", str(os.getgid()))
        self._run(name, "quorumcache", *re.sub(r"0\.0\.0\.0:\d+", self.at[name], command).split())

    def _run(self, volume: str, *command: str) -> None:
        with (self.root / f"{volume}.log").open("a") as log:
            process = subprocess.Popen(command, cwd=self.root / volume, env=self.environment, stderr=log)
        self.processes[volume] = self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def query(self, query: str) -> list[dict[str, str]]:
        """Return the labels of each series in the result, which is empty until Prometheus has started."""
        try:
            with urlopen(f"http://{self.at['prometheus']}/api/v1/query?{urlencode({'query': query})}") as answer:
                return [series["metric"] for series in json.load(answer)["data"]["result"]]
        except URLError as problem:
            if getattr(problem, "code", 503) != 503:
                raise
            return []

    def alerts(self) -> set[str]:
        """Return the alerts that fire, except those that a busy or full test machine causes."""
        firing = self.query('ALERTS{alertname!~".*(Slow|AlmostFull)"}')
        return {f"{x['alertname'].removeprefix('Quorumcache')} {x.get('node', '')}".strip() for x in firing}

    def is_healthy(self, url: str) -> bool:
        check = [sys.executable, DEPLOY / "healthcheck.py"]
        return subprocess.run(check, env=os.environ | {"HEALTH_URL": url}, check=False).returncode == 0

    def events(self, volume: str) -> set[str]:
        return {json.loads(line).get("event") for line in (self.root / f"{volume}.log").read_text().splitlines()}


@pytest.fixture
def services(tmp_path: Path) -> Iterator[Services]:
    with ExitStack() as stack:
        yield Services(tmp_path, stack)


@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_each_query_has_data_and_dead_nodes_raise_alerts(services: Services) -> None:
    at, secrets = services.at, services.root / "gateway"
    await until(lambda: len(services.query("up == 1")) == 7 and not services.alerts())
    urlopen(Request(f"http://{at['http']}/v1/default/k", b"v", method="PUT")).close()  # noqa: ASYNC210
    urlopen(f"http://{at['http']}/v1/default/k").close()  # noqa: ASYNC210 - a namespace has a hit ratio after a read
    password = (secrets / "password").read_text().strip()
    with redis.from_url(f"rediss://:{password}@{at['redis']}", ssl_ca_certs=secrets / "tls.crt") as gateway:
        assert gateway.incr("n") == 1
    for url in (f"https://{at['n0']}", *(f"http://{at[name]}" for name in ("gateway", "agent", "http"))):
        page = (await get(f"{url}/metrics"))[1].encode()
        subprocess.run([program("promtool"), "check", "metrics"], input=page, check=True)  # noqa: ASYNC221
        assert services.is_healthy(f"{url}/healthz")
    selectors = re.findall(r"[\w:]*quorumcache_[\w:]+(?:\{.*?\})?", " ".join(rule["expr"] for rule in alert_rules()))
    for query in [*grafana_queries(), *selectors]:
        await until(lambda query=query: services.query(query) or ONLY_IN_TROUBLE.search(query))

    services.processes["n3"].kill()
    await until(lambda: services.alerts() == {"NodeDown n3"})
    services.processes["n2"].kill()
    await until(lambda: services.alerts() == {"NodeDown n2", "NodeDown n3", "TooManyFailures", "ClientWithoutQuorum"})
    await until(lambda: "not_ready" in services.events("n0"))
    assert services.is_healthy(f"https://{at['n0']}/healthz")
    for url in (f"https://{at['n0']}/readyz", f"http://{at['gateway']}/readyz", f"http://{at['http']}/healthz"):
        assert not services.is_healthy(url)

    services.start("n2")
    shutil.rmtree(services.root / "n3/data")
    services.start("n3")
    await until(lambda: services.query("cluster:quorumcache_empty_nodes:count == 1"))
    await until(lambda: not services.alerts())
    await until(lambda: all({"peer_lost", "peer_returned"} <= services.events(x) for x in ("n0", "gateway", "admin")))
