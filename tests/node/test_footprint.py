"""A node warns if its cgroup, or one above it, allows less memory than the process can need."""

from pathlib import Path

import pytest

from quorumcache.node.footprint import cgroup_warning, process_mib

SMALL = 300 << 20


@pytest.mark.parametrize(
    ("own", "files", "warns"),
    [
        ("0::/", {"memory.max": SMALL}, True),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": SMALL}, True),
        ("5:cpu:/\n4:memory:/docker/x", {"memory/memory.limit_in_bytes": SMALL}, True),
        ("0::/a", {"a/memory.max": process_mib(256) << 20, "b/memory.max": SMALL}, False),
        ("nonsense", {"memory.max": ""}, False),
    ],
)
def test_the_lowest_limit_counts(tmp_path: Path, own: str, files: dict[str, object], warns: bool) -> None:
    assert not cgroup_warning(256, tmp_path)
    for name, content in {"proc/self/cgroup": own, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    warning = cgroup_warning(256, tmp_path)
    assert ("allows 300 MiB" in warning) == bool(warning) == warns
    assert not warns or not cgroup_warning(int(warning.split()[-1]), tmp_path), "the advised size fits"


def test_the_warning_knows_the_limit_of_an_ancestor_that_a_container_hides(tmp_path):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("9:memory:/pod/container\n")
    (group := tmp_path / "sys/fs/cgroup/memory").mkdir(parents=True)
    (group / "memory.limit_in_bytes").write_text(f"{1 << 62}\n")
    (group / "memory.stat").write_text(f"rss 4096\nhierarchical_memory_limit {256 << 20}\n")
    assert "allows 256 MiB" in cgroup_warning(1024, tmp_path)
