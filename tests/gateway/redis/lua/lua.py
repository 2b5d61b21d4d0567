"""Runs Lua scripts in a worker process, without a gateway. All tests share one worker, because a start takes time."""

import atexit
from typing import Any

from quorumcache.gateway.redis.lua.runner import ScriptRunner


def runner(script_s_max: float = 20.0) -> ScriptRunner:
    """Return a runner for which each script has a loop iteration to itself."""
    return ScriptRunner(script_s_max, lambda call: call())


_SHARED = runner()
atexit.register(_SHARED.close)
run = _SHARED.run


def plainly(source: str, *argv: bytes, on: ScriptRunner = _SHARED) -> Any:
    """Return the result of a script whose commands all reply with null."""
    return on.run(source.encode(), [], list(argv), lambda words: None)
