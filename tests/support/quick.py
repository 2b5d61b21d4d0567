"""Divides the tests by file: `make test` runs the quick part, and `make test-all` the rest.

A quick file needs no extras except `cli`, `scripts` and `test`. Its `thorough` tests belong to the rest.
"""

from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
#: A folder -> its quick files, without `test_` and `.py`. A star stands for all files.
QUICK = {
    "agent": "workers_of_agent",
    "benchmarks": "overload",
    "cli": "output suggestions",
    "client": "collections near_cache shortcuts",
    "client/backing": "dsn sqlite",
    "client/sync": "wrappers",
    "core": "merkle model quorum scenarios",
    "core/client": "full_read read refusal write",
    "core/client/*": "*",
    "core/config": "config",
    "core/epochs": "cluster history",
    "core/fields": "hostile",
    "core/node/**": "*",
    "core/proofs": "certificate evidence",
    "dashboard": "page",
    "deploy": "files",
    "driver/exact": "transaction",
    "driver/flow": "delay pacing window",
    "driver/namespace": "*",
    "driver/values": "durations envelope serializers",
    "e2e": "demo",  # Four real node processes, one of which lies.
    "examples": "seat_booking",
    "files": "disk secret_file text_file",
    "frameworks": "plain_pickles",
    "gateway": "requests",
    "gateway/redis": "connection",
    "gateway/redis/commands": "geo",
    "gateway/redis/execution": "table",
    "gateway/redis/lua": "cjson",
    "gateway/redis/protocol": "*",
    "interfaces": "mixed_calls",
    "net/dialing": "link",
    "net/serving": "backlog fair_scheduler",
    "node": "peer_watch",
    "ops": "backup_file health",
    "ops/transfer": "rdb_file",
    "redis_store/executor": "admission",
    "redis_store/structures": "*",
    "repository": "errors public",
    "sim": "invariants world",
    "sim/checkers": "linearizability",
    "sim/product/checkers": "*",
    "sim/product/world": "process",
    "storage": "database distrust syncing",
    "telemetry": "*",
    "testing": "history timeline",
    "tooling": "quick",
    "wire": "*",
}
PATTERNS = [f"{folder}/test_{name}.py" for folder, names in QUICK.items() for name in names.split()]
QUICK_FILES = {path for pattern in PATTERNS for path in TESTS.glob(pattern)}
_FOLDERS = {folder for path in QUICK_FILES for folder in path.parents}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("quick", "rest"), help="run the tests of make test, or all others")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_quick = collection_path in QUICK_FILES or collection_path in _FOLDERS
    return True if config.getoption("part") == "quick" and not is_quick else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("part") == "rest":
        items[:] = [item for item in items if item.path not in QUICK_FILES or item.get_closest_marker("thorough")]
