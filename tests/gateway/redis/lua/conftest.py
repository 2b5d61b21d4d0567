"""Small limits for scripts, which tests reach quickly."""

import pytest

from quorumcache.gateway.redis.lua import interpreter, scripting, values


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scripting, "SECONDS_MAX", 0.1)
    monkeypatch.setattr(values, "LUA_ITEMS_MAX", 10_000)
    monkeypatch.setattr(interpreter, "LUA_MEMORY_BYTES_MAX", 16 << 20)
