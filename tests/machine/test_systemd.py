"""Alice follows the manual in a guest. Bob and Carol run on the host and Dave is down, so each call needs her node."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from quorumcache.net.serving.http_server import free_ports
from tests.machine.disks import manual, shell, systemd_disk
from tests.machine.guest import COMMAND, Guest, running, until

pytestmark = [pytest.mark.machine, pytest.mark.timeout(3600)]

NODE, GATEWAY, AGENT = "quorumcache-node@alice", "quorumcache-gateway", "quorumcache-agent"
REDIS = "runuser -u www-data -- redis-cli -s /run/quorumcache/redis.sock"
OTHERS = ("bob", "carol", "dave")


def step(words: str, name: str = "alice") -> str:
    return manual("parties", words).strip().replace("alice", name)


def on_host(line: str, directory: Path) -> None:
    subprocess.run([*COMMAND, *shlex.split(line)[1:]], cwd=directory, input=b"y\n", check=True)


def found(guest: Guest, ports: dict[str, int]) -> str:
    """Found the cluster, and return the command that `party sign` has told Alice to run."""
    here = guest.directory
    new = {name: re.sub(r"\S+:7411", f"127.0.0.1:{port}", step("party new", name)) for name, port in ports.items()}
    guest.run(new["alice"])
    (here / "alice.party").write_text(guest.run("cat alice.party"))
    for name in OTHERS:
        (here / name).mkdir()
        on_host(new[name], here / name)
    shell("cp */*.party .", here)
    on_host(f"{step('party assemble')} --shards 16", here)
    # An emulated machine is slow, and its clock is up to 2 s behind.
    shell("sed -i '/^max_skew_us/s/= [0-9]*/= 4000000/; /^op_time_us/s/= [0-9]*/= 20000000/' founding.toml", here)
    guest.run("cat > founding.toml", (here / "founding.toml").read_text())
    told = guest.run(step("party sign"), "y\n")
    (here / "alice.signed").write_text(guest.run("cat alice.signed"))
    for name in OTHERS:
        shell(f"cp founding.toml {name}", here)
        on_host(step("party sign"), here / name)
    shell("cp */*.signed .", here)
    on_host(step("party finish"), here)
    guest.run("cat > cluster.toml", shell("tee bob/cluster.toml carol/cluster.toml < cluster.toml", here))
    return told.rpartition("run: ")[2]


@pytest.fixture(scope="module")
def guest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guest]:
    here, ports = tmp_path_factory.mktemp("systemd"), dict(zip(("alice", *OTHERS), free_ports(4), strict=True))
    own, *others, _ = ports.values()
    with Guest(systemd_disk(), here, serves=[own], uses=others, has_host_clock=True) as guest, ExitStack() as nodes:
        start, listen = found(guest, ports), f"--listen 0.0.0.0:{own}"
        for name in OTHERS[:2]:
            nodes.enter_context(running([*COMMAND, *step("quorumcache node", name).split()[1:]], cwd=here / name))
        by_hand = guest.run(f"{start} {listen} > log 2>&1 & echo $!")
        until(lambda: "listens on" in guest.attempt("cat log").stdout)
        on_host("quorumcache set hello world --namespace exact --cluster . --timeout 60", here / "bob")
        guest.run(f"kill {by_hand}; tail --pid {by_hand} -f /dev/null")
        guest.run(manual("deployment", "mv -T"))
        guest.run(f"echo OPTIONS={listen} > /etc/default/quorumcache-node")
        guest.run(manual("deployment", "journalctl").replace("n0", "alice").replace("-fu", "-u"))
        guest.run("mv keys/writer-alice.key /var/lib/quorumcache/keys/")
        for unit in (GATEWAY, AGENT):
            guest.run(manual("deployment", f"--now {unit}"))
        yield guest


def assert_serves(guest: Guest) -> None:
    until(lambda: guest.attempt(f"{REDIS} get hello").stdout == "world\n")
    assert guest.run(f"{REDIS} set other value") == "OK"
    journal = guest.attempt(f"journalctl -u {NODE} -u {GATEWAY}").stdout
    assert "stored entries" in journal
    assert not re.search("begins empty|renamed|Traceback", journal), journal


def process_ids(guest: Guest) -> set[str]:
    return set(guest.run(f"systemctl show --property MainPID --value {NODE} {GATEWAY}").split())


def test_the_node_brings_its_data_under_the_unit(guest: Guest) -> None:
    assert_serves(guest)


def test_the_units_are_confined(guest: Guest) -> None:
    for unit in (NODE, GATEWAY, AGENT):
        assert float(re.findall(r": (\d+\.\d)", guest.run(f"systemd-analyze security {unit} | tail -1"))[0]) < 2.5
    assert guest.attempt("runuser -u www-data -- cat /var/lib/quorumcache/keys/writer-alice.key").returncode
    assert "Permission denied" in guest.attempt(f"{REDIS.replace('www-data', 'nobody')} ping").stderr


def test_the_confinement_allows_scripts_landlock_and_the_boot_id(guest: Guest) -> None:
    assert guest.run(f"""{REDIS} eval 'return redis.call("get", KEYS[1])' 1 hello""") == "world"
    assert guest.run("cat /proc/sys/kernel/random/boot_id") in guest.run("cat /var/lib/quorumcache/data-*/state.json")
    filters = f"$(sed -n 's/^SystemCall.*/-p \"&\"/p' /etc/systemd/system/{GATEWAY}.service)"
    program = "from quorumcache.gateway.lua_worker.confinement import *; print(leave_file_system())"
    assert guest.run(f"eval systemd-run -qP {filters} /opt/quorumcache/bin/python", program) == "True"


def test_the_agent_serves_another_user_after_a_restart_of_the_gateway(guest: Guest) -> None:
    until(lambda: not guest.attempt(f"systemctl restart {GATEWAY}").returncode)
    client = "SyncClient(agent='/run/quorumcache/agent.sock', namespace='exact', connect_timeout=60)"
    program = f"from quorumcache import SyncClient; print({client}.get('hello'))"
    assert guest.run("cd /; runuser -u www-data -- /opt/quorumcache/bin/python", program) == "b'world'"


def test_sighup_ends_no_service(guest: Guest) -> None:
    before = process_ids(guest)
    guest.run(f"systemctl kill --signal HUP {NODE} {GATEWAY}")
    assert_serves(guest)
    assert process_ids(guest) == before


def test_a_restart_returns_when_the_service_listens_and_fails_if_it_cannot(guest: Guest) -> None:
    options = f"/etc/default/{GATEWAY}"
    assert "quorumcache" in guest.run(f"systemctl restart {NODE}; ss --listening --tcp --processes")
    guest.run(f"sed -i s,/run/,/missing/, {options}")
    assert guest.attempt(f"systemctl restart {GATEWAY}").returncode
    assert guest.attempt(f"systemctl is-active {GATEWAY}").returncode
    guest.run(f"sed -i s,/missing/,/run/, {options}")
    until(lambda: not guest.attempt(f"systemctl restart {GATEWAY}").returncode)  # On a busy host, connecting times out.
    assert guest.run(f"{REDIS} ping") == "PONG"
    assert_serves(guest)


def test_killed_services_return(guest: Guest) -> None:
    guest.run(f"kill -9 {' '.join((before := process_ids(guest)) - {'0'})}")
    assert_serves(guest)
    assert process_ids(guest).isdisjoint(before)


def test_the_services_return_after_a_reboot(guest: Guest) -> None:
    guest.reboot()
    assert_serves(guest)
