"""Says in one line which tests a run left out. With `--require-redis`, a test that lacks Redis fails instead."""

from collections.abc import Generator
from typing import Any

import pytest

_TARGETS = {"not thorough": "make test-thorough", "not slow": "make test-slow"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--require-redis", action="store_true", help="fail a test if it is skipped for lack of Redis")


def _lacks_redis(report: Any) -> bool:
    return report.skipped and isinstance(report.longrepr, tuple) and "redis" in report.longrepr[2].lower()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if item.config.getoption("require_redis") and _lacks_redis(report):
        report.outcome, report.longrepr = "failed", f"--require-redis does not allow this. {report.longrepr[2]}"
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    parts = [
        f"{words.removeprefix('not ')} tests ({target})"
        for words, target in _TARGETS.items()
        if words in config.getoption("markexpr")
    ]
    if config.getoption("part", None) == "quick":
        parts[:1] = ["longer tests (make test-all)"]
    if config.getoption("sample", None):
        parts.append("further thorough tests (make test-nightly)")
    if redis_count := sum(map(_lacks_redis, skipped)):
        parts.append(f"{redis_count} that need redis-server")
    if others_count := len(skipped) - redis_count:
        parts.append(f"{others_count} that cannot run on this machine (ARGS=-rs says why)")
    if parts:
        terminalreporter.write_line(f"Left out: {', '.join(parts)}.")
