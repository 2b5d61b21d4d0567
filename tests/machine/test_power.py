"""Power cuts lose no acknowledged write. The cluster has a single node, so no peer can hide a loss.

Most cuts are copies of the frozen guest's disk, from which a node on the host starts later. That saves their boots.
"""

import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import pytest

from quorumcache.cli.exit_codes import EXIT_UNAVAILABLE
from quorumcache.files.founding import found_cluster
from quorumcache.net.serving.http_server import free_ports
from quorumcache.wire.keys import SigningKey
from tests.machine.disks import manual, shell, systemd_disk
from tests.machine.guest import COMMAND, WAIT_S_MAX, Guest, running, until
from tests.machine.load import Acknowledged, Load

pytestmark = [pytest.mark.machine, pytest.mark.timeout(3600), pytest.mark.filterwarnings("ignore:.*f = 0")]

NODE = "quorumcache-node@n0"
COPIED = ["load", "checkpoint", "epoch-sealed", "load", "checkpoint-flushed", "epoch-begun"] * 2 + ["load"] * 5
BOOTED = ["load", "checkpoint-flushed", "epoch-begun"]


class Site:
    """A guest whose second disk has the node's files, and the load on that node."""

    def __init__(self, directory: Path) -> None:
        self.directory, (self._port,) = directory, free_ports(1)
        founded = found_cluster(f=0, shards=16, addresses=[f"127.0.0.1:{self._port}"], op_time_us=20_000_000)
        first = shutil.copy(founded.write(directory), directory / "first.toml")
        self.load = Load(first, directory / "keys/writer-default.key")
        self.guest = Guest(systemd_disk(), directory, serves=[self._port], has_host_clock=True)

    def start_node(self, environment: str = "") -> None:
        guest = self.guest
        guest.run("echo /dev/vdb /var/lib/quorumcache ext4 defaults >> /etc/fstab; mount /dev/vdb")
        shell(
            f"tar -c keys/node-n0.* cluster.toml | {shlex.join(guest.ssh)} tar -C /var/lib/quorumcache -xm",
            self.directory,
        )
        guest.run("cat > /etc/default/quorumcache-node", f"OPTIONS=--listen 0.0.0.0:{self._port}\n{environment}\n")
        guest.run("cat > halt.py", Path(__file__).with_name("halt.py").read_text())
        guest.run(manual("deployment", "journalctl").replace("-fu", "-u") + "sync")

    def await_writes(self) -> None:
        """Return directly after an acknowledgement, when each kind has had one more."""
        before = self.load.acknowledged()
        until(lambda: self.load.has_gone_on(before), pause_s=0.005)

    @contextmanager
    def at(self, moment: str) -> Iterator[None]:
        """Run the block under plain load, or at one of the moments of halt.py."""
        self.await_writes()
        if moment == "load":
            yield
            return
        command = [*self.guest.ssh, f"python3 halt.py $(systemctl show -P MainPID {NODE}) {moment}"]
        with running(command, stdout=subprocess.PIPE) as halter, ExitStack() as stack:
            assert halter.stdout.readline() == "waiting\n"
            change = None
            while moment.startswith("epoch") and halter.poll() is None:  # The halt may miss a change.
                if change is None or change.returncode == 0:
                    key = SigningKey.generate().public.hex()
                change = stack.enter_context(self._admin("add-writer", key[:8], key, "--apply-with", "keys/admin.key"))
                until(lambda change=change: (halter.poll(), change.poll()) != (None, None), pause_s=0.005)
                assert change.poll() in (None, 0, EXIT_UNAVAILABLE)  # A busy guest may not answer in time.
            assert halter.wait(WAIT_S_MAX) == 0
            yield
            self.guest.run(f"systemctl kill --signal CONT {NODE}")
            if change is not None and change.wait(WAIT_S_MAX):  # It does not wait for a boot.
                until(lambda: stack.enter_context(self._admin("apply")).wait(WAIT_S_MAX) == 0)

    def _admin(self, *words: str) -> AbstractContextManager[subprocess.Popen[str]]:
        return running([*COMMAND, "admin", *words, "--cluster", "."], cwd=self.directory, stdin=subprocess.DEVNULL)

    def copy_disk(self, name: str) -> Acknowledged:
        with self.guest.frozen():
            shell(f"cp --sparse=always data.img {name}.img", self.directory)
            return self.load.acknowledged()

    def lost_in_copy(self, name: str, acknowledged: Acknowledged) -> list[str]:
        """Start a node from a copy, and return the kinds of writes that it lacks. The guest has to be off."""
        (files := self.directory / name).mkdir()
        shell(f"e2fsck -y -E journal_only {name}.img 2>&1; debugfs -R 'rdump / {name}' {name}.img 2>&1", self.directory)
        start = manual("parties", "quorumcache node").replace("alice", "n0").split()[1:]
        with running([*COMMAND, *start], cwd=files):
            lost = self.load.lost(acknowledged)
        print(f"cut {name}: {sum(map(len, acknowledged.values()))} writes, kinds with a loss: {lost}")
        if not lost:
            shell(f"rm -r {name} {name}.img", self.directory)
        return lost


def test_no_disk_of_a_frozen_machine_lacks_a_write(tmp_path: Path) -> None:
    site, cuts = Site(tmp_path), {}
    with site.guest:
        site.start_node()
        with site.load.running():
            for number, moment in enumerate(COPIED):
                with site.at(moment):
                    cuts[f"{number}-{moment}"] = site.copy_disk(f"{number}-{moment}")
    assert {name: site.lost_in_copy(name, writes) for name, writes in cuts.items()} == {name: [] for name in cuts}


def test_a_machine_boots_with_all_writes_after_a_power_cut(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.guest as guest:
        site.start_node()
        for moment in BOOTED:
            with ExitStack() as writing:
                writing.enter_context(site.load.running())
                with site.at(moment):
                    guest.cut_power()
                    writing.close()  # A later write could hide the loss of an earlier one.
                    guest.boot()
                    guest.run(f"systemctl start {NODE}; journalctl --sync")
            assert "stored entries" in guest.run(f"journalctl --boot --unit {NODE}")
            assert site.load.lost(site.load.acknowledged()) == []


def test_a_node_without_fsync_loses_writes(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.guest:
        site.start_node("LD_PRELOAD=libeatmydata.so")
        with site.load.running(), site.at("load"):
            writes = site.copy_disk("control")
    assert site.lost_in_copy("control", writes)
