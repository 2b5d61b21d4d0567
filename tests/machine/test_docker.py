"""The Dockerfile builds, and the compose file's cluster serves. Prometheus and Grafana need images from outside."""

from pathlib import Path

import pytest

from tests.machine.disks import docker_disk, manual
from tests.machine.guest import Guest, until

pytestmark = [pytest.mark.machine, pytest.mark.timeout(7200)]

SERVICES = ("n0", "n1", "n2", "n3", "gateway")


def test_the_image_builds_and_its_cluster_serves(tmp_path: Path) -> None:
    enter, up, status, certificate, write, stop, down = manual("deployment", "compose up").splitlines()
    enter = f"cd source; {enter}"
    with Guest(docker_disk(), tmp_path) as guest:
        guest.run("docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' base.tar python:3.14-slim")
        guest.run(f"cd source; {manual('deployment', 'docker build')}")
        guest.run(f"{enter}; {up} {' '.join(SERVICES)}")
        until(lambda: "Serving" in guest.attempt("docker logs quorumcache-gateway-1").stderr, pause_s=20)
        guest.run(f"{enter}; {certificate}")
        until(lambda: guest.run(f"{enter}; {write}") == "OK", pause_s=10)
        read = write.replace("set greeting hello", "get greeting")
        assert guest.run(f"{enter}; {read}") == "hello"
        until(lambda: guest.run("docker ps --format {{.Status}}").count("(healthy)") == len(SERVICES), pause_s=20)
        assert "4 of 4 nodes answer" in guest.run(f"{enter}; {status}")
        guest.run(f"{enter}; {stop}")
        assert guest.run(f"{enter}; {read}") == "hello"
        guest.run(f"{enter}; {down}")
