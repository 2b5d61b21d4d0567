"""Puts the checkout into the systems that `build` has made, and returns their disks."""

import hashlib
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
BUILT = ROOT / "build/machine"
_SOURCE = "quorumcache sim notebooks docs deploy pyproject.toml constraints.txt README.md LICENSE"


def shell(script: str, directory: Path = ROOT) -> str:
    """Run `script` on the host, and return its output."""
    return subprocess.check_output(["bash", "-euo", "pipefail", "-c", script], cwd=directory, text=True)


def manual(page: str, words: str) -> str:
    """Return the only block of commands with `words` in a page of docs/operate."""
    blocks = re.findall(r"```(?:ba)?sh\n(.*?)```", (ROOT / f"docs/operate/{page}.md").read_text(), re.DOTALL)
    (block,) = (each for each in blocks if words in each)
    return block


def systemd_disk() -> Path:
    """Return Debian 12, installed as the manual says. That step runs in a chroot, which is faster than a guest."""
    return _disk(
        "systemd",
        "cp -r wheels stage/\n"
        "env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin chroot stage sh -e <<'END'\n"
        f"cd /root/source\n{manual('deployment', 'useradd')}END",
    )


def docker_disk() -> Path:
    """Return Debian 13 with Docker, and with the stand-in for the base image in /root/base.tar."""
    return _disk("docker", "tar -C base -cf stage/root/base.tar .")


def kubernetes_disk() -> Path:
    """Return Debian 13 with a kubelet, and with the images of `images` in /root/images.tar."""
    scripts = (ROOT / "tests/machine" / name for name in ("images", "application.py"))
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, scripts))).hexdigest()
    return _disk("kubernetes", f"../../tests/machine/images stage/root/source stage/root/images.tar  # {digest}")


def _disk(system: str, install: str) -> Path:
    pack = "tar --null -T - --mtime=2020-01-01 -cf build/machine/source.tar"
    shell(f"git ls-files -z --cached --others --exclude-standard {_SOURCE} | {pack}")
    digest = hashlib.sha256((BUILT / "source.tar").read_bytes() + install.encode()).hexdigest()
    disk = BUILT / f"{system}-{digest[:16]}.img"
    if not disk.exists():
        shell(f"rm -rf stage stage.img {system}-*.img; cp -a {system} stage; mkdir stage/root/source", BUILT)
        shell(f"tar -C stage/root/source -xf source.tar\n{install}", BUILT)
        shell(f"mke2fs -q -t ext4 -d stage stage.img 8G; rm -r stage; mv stage.img {disk.name}", BUILT)
    return disk
