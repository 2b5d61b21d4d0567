"""Tests in emulated machines. Only `make test-machine` collects them."""

import pytest


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    return True if config.getoption("markexpr") != "machine" else None
