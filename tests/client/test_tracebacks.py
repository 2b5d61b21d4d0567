"""IPython shows the caller's lines of an error that the library raises on purpose, and all lines of a bug."""

import subprocess
import sys

import pytest

from quorumcache import Unavailable

pytest.importorskip("IPython")

PROGRAM = """
from IPython.core.interactiveshell import InteractiveShell
shell = InteractiveShell.instance(colors="nocolor")
shell.run_cell('''
from quorumcache.testing import LocalCluster
cluster = LocalCluster(tls=False).start()
cache = cluster.sync_client()
def price():
    return cache.get("tea")
for node in (0, 1):
    cluster.run(cluster.kill(node))
''')
shell.run_cell("price()")
print("=====")
shell.run_cell("cache._twin._operations.slot = None; price()")
"""


def test_an_outage_shows_the_callers_lines_and_a_bug_shows_ours(tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    outage, bug = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split("=====")
    assert "----> 1 price()" in outage
    assert 'return cache.get("tea")' in outage
    assert "\nUnavailable: " in outage
    assert ".py" not in outage
    assert "client.py" in bug


def test_an_error_starts_no_second_shell(monkeypatch):
    """A second shell would replace `__main__`."""
    from IPython.core.interactiveshell import InteractiveShell

    monkeypatch.setattr(InteractiveShell, "_instance", None)
    assert "try again" in "".join(Unavailable("try again")._render_traceback_())
    assert not InteractiveShell.initialized()
