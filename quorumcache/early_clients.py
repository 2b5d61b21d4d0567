"""Lets a test suite import a module with `Client()` before any cluster exists. Such a client raises at its calls.

pytest loads this module through an entry point, before `conftest.py`. So it imports nothing of weight.
The word PYTEST_DONT_REWRITE allows the plugin to import it first.
"""

import os
import sys
from importlib import import_module
from typing import Any

from quorumcache import under_test
from quorumcache.under_test import HIDE_OPTION, NO_CLUSTER, TEST_VARIABLE


def pytest_addoption(parser: Any) -> None:
    """Allow clients without a cluster, and declare the setting that hides the shell's cluster."""
    under_test.allowed_by = "pytest"
    parser.addini(HIDE_OPTION, "no client may use the cluster that the environment names", type="bool", default=None)


def pytest_load_initial_conftests(early_config: Any) -> None:
    """Hide the shell's cluster before `conftest.py` runs. Only the plugins of `-p` and of entry points come earlier."""
    is_hidden = early_config.getini(HIDE_OPTION)
    if is_hidden is None:  # Only a project that loads our plugin has asked for anything.
        is_hidden = early_config.pluginmanager.has_plugin("quorumcache.testing.pytest_plugin")
    if is_hidden and TEST_VARIABLE not in os.environ:
        os.environ[TEST_VARIABLE] = NO_CLUSTER
        early_config.add_cleanup(lambda: os.environ.pop(TEST_VARIABLE, None))
        earlier_clients = getattr(sys.modules.get("quorumcache.client.environment"), "FOLLOWERS", ())
        if earlier_clients:
            early_config.add_cleanup(import_module("quorumcache.testing.redirect").Redirect().begin().end)
