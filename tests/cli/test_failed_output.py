"""Output that cannot be written does not give exit code 1, which means that a key is missing."""

import os
import subprocess
import sys

import pytest

from quorumcache.files.signing import write_draft
from quorumcache.testing import LocalCluster


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_a_closed_pipe_and_a_full_disk_have_their_own_exit_codes(tmp_path):
    def run(output, *arguments):
        command = [sys.executable, "-m", "quorumcache", *arguments, "--cluster", str(tmp_path)]
        ended = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, text=True, timeout=120)
        return ended.returncode, ended.stderr

    reader, writer = os.pipe()
    os.close(reader)
    with LocalCluster() as cluster, open(writer, "wb") as pipe, open("/dev/full", "wb") as full:
        write_draft(tmp_path / "cluster.toml", cluster.signed)
        cluster.sync_client().set("page", b"text")
        assert run(pipe, "get", "page") == (141, "")
        assert run(pipe, "status") == (141, "")
        assert run(full, "get", "page") == (8, "Error: [Errno 28] No space left on device\n")
