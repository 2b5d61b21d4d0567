"""A machine in QEMU with one emulated processor. It reaches nothing outside, except the ports that a test forwards."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from quorumcache.net.serving.http_server import free_ports
from tests.machine.disks import BUILT, shell

WAIT_S_MAX = 600
COMMAND = [sys.executable, "-m", "quorumcache.cli"]
# With fixed addresses, QEMU can reuse the code that it has translated. Without root certificates, Python starts faster.
_KERNEL_OPTIONS = (
    "root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps systemd.setenv=SSL_CERT_FILE=/dev/null "
    f"systemd.default_timeout_start_sec={WAIT_S_MAX}"
)


def until(condition: Callable[[], object], pause_s: float = 2.0, wait_s_max: float = WAIT_S_MAX) -> None:
    """Return when `condition` holds."""
    end_s = time.monotonic() + wait_s_max
    while not condition():
        assert time.monotonic() < end_s, "waited in vain"
        time.sleep(pause_s)


@contextmanager
def running(command: Sequence[object], **options: object) -> Iterator[subprocess.Popen[str]]:
    """Run a process on the host, and kill it when the block ends."""
    with subprocess.Popen([*map(str, command)], text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


class Guest:
    """Boots a copy of `disk`. Its second disk, /dev/vdb, is the file data.img in `directory`.

    The host reaches the guest's ports in `serves` on its own loopback. The guest reaches those in `uses` likewise.

    The guest's own clock counts a nanosecond for each instruction. So its programs do not time out, however slow the
    emulation is. That clock falls behind, so a node that works with nodes on the host needs `has_host_clock`.
    """

    def __init__(
        self,
        disk: Path,
        directory: Path,
        *,
        serves: Sequence[int] = (),
        uses: Sequence[int] = (),
        has_host_clock: bool = False,
    ) -> None:
        self.directory, self._uses = directory, uses
        port = min(set(free_ports(1 + len(serves) + len(uses))) - {*serves, *uses})
        self._forwards = {port: 22} | {each: each for each in serves}
        self._clock = [] if has_host_clock else ["-icount", "shift=0"]
        options = "StrictHostKeyChecking=no UserKnownHostsFile=/dev/null LogLevel=ERROR BatchMode=yes ConnectTimeout=30"
        self.ssh = ["ssh", "-F", "none", "-i", str(BUILT / "id"), "-p", str(port), "-S", str(directory / "ssh")]
        self.ssh += [*(f"-o{each}" for each in options.split()), "root@127.0.0.1"]
        subprocess.check_call(["qemu-img", "create", "-qf", "qcow2", "-b", disk, "-F", "raw", directory / "root.qcow2"])
        shell("mke2fs -q -t ext4 data.img 2G", directory)

    def __enter__(self) -> Self:
        self.boot()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        try:
            if failure is not None:
                print(self.attempt("journalctl --no-pager --lines 80").stdout)
        finally:
            self.cut_power()

    def boot(self) -> None:
        """Start the machine, and return when it takes commands."""
        (kernel,) = BUILT.glob("systemd/boot/vmlinuz-*")
        forwards = ",".join(f"hostfwd=tcp:127.0.0.1:{outer}-:{inner}" for outer, inner in self._forwards.items())
        machine = (
            "qemu-system-x86_64 -accel tcg -smp 1 -m 6144 -nodefaults -no-reboot -display none "
            "-serial file:console.log -device virtio-rng-pci -drive file=root.qcow2,if=virtio "
            f"-drive file=data.img,format=raw,if=virtio -nic user,model=virtio-net-pci,restrict=on,{forwards}"
        )
        system = ["-kernel", kernel, "-initrd", kernel.with_name("i.img")]
        system += ["-append", _KERNEL_OPTIONS]
        self._qemu = subprocess.Popen([*machine.split(), *self._clock, *system], cwd=self.directory)
        try:
            until(self._connect)
        except BaseException:
            self.cut_power()
            raise

    def _connect(self) -> bool:
        assert self._qemu.poll() is None, f"QEMU has ended: see {self.directory}/console.log"
        (self.directory / "ssh").unlink(missing_ok=True)
        tunnels = [f"-R127.0.0.1:{port}:127.0.0.1:{port}" for port in self._uses]
        # This connection carries all later commands, and ends with the machine.
        return not subprocess.call([*self.ssh, "-MNf", *tunnels], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run `script` as root, until a command fails."""
        command = [*self.ssh, f"set -e\n{script}"]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)

    def run(self, script: str, stdin: str = "") -> str:
        """Return the output of `script`, which has to succeed."""
        done = self.attempt(script, stdin)
        print(f"{time.strftime('%X')} $ {script.strip()}\n{done.stdout[-2000:]}", end="")
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def reboot(self) -> None:
        """Shut down cleanly, and boot."""
        self.attempt("systemctl reboot")  # The connection may end before the command does.
        self._qemu.wait(WAIT_S_MAX)
        self.boot()

    def cut_power(self) -> None:
        """End the machine at once. It loses all that it has not yet written to its disks."""
        self._qemu.kill()
        self._qemu.wait()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Halt the machine. Meanwhile, its disks are as a power cut would leave them."""
        self._qemu.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._qemu.pid, os.WSTOPPED)
        try:
            yield
        finally:
            self._qemu.send_signal(signal.SIGCONT)
