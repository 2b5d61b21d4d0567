"""Scripts stay within their limits, and see nothing of the machine (docs/redis-scripts.md)."""

from __future__ import annotations

from typing import Any

import pytest

from quorumcache.client.redis_data.errors import Fault
from quorumcache.gateway.redis.lua.scripting import SCRIPTS_MAX, Scripts, run

pytestmark = pytest.mark.usefixtures("small_limits")


def plainly(source: str, *argv: bytes) -> Any:
    def ask(words: list[bytes]) -> Any:
        raise Fault("ERR not here")

    return run(source.encode(), [], list(argv), ask)


@pytest.mark.parametrize(
    "source",
    [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do xpcall(function() while true do end end, function() end) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "local function f() return f() end return f()",
        "while true do local x = string.rep('x', 1000000) end",
        "local t = setmetatable({}, {__index = function(t, k) while true do end end}) return t.x",
        "repeat redis.pcall('get', 'x') until false",
        "table.sort({3, 2, 1}, function() while true do end end)",
    ],
)
def test_an_endless_script_is_stopped(source: str) -> None:
    """A script that runs too long is stopped."""
    with pytest.raises(Fault, match="ran for more than"):
        plainly(source)


@pytest.mark.parametrize(
    "source",
    [
        "local t = {} while true do t[#t + 1] = 'x' .. #t end",
        "return string.rep('x', 1e9)",
        "local x = 'x' while true do x = x .. x end",
    ],
)
def test_a_script_that_takes_too_much_memory_is_stopped(source: str) -> None:
    with pytest.raises(Fault, match=r"more than|memory"):
        plainly(source)


@pytest.mark.parametrize(
    "source",
    [
        "return string.find(string.rep('a', 300000), string.rep('a-', 3) .. 'b')",
        "return string.match(string.rep('a', 9000), '.-b')",
        "return string.gsub(string.rep('a', 1000), '.*.*b', '')",
        "return ('x'):rep(100000):find('.-.-y')",
    ],
)
def test_patterns_that_could_take_long_are_refused(source: str) -> None:
    with pytest.raises(Fault, match="repetitions"):
        plainly(source)


@pytest.mark.parametrize(
    "name",
    [
        "io", "os", "debug", "package", "require", "module", "python", "coroutine", "loadstring", "load", "loadfile",
        "dofile", "newproxy", "collectgarbage", "setfenv", "getfenv", "string.dump", "print",
    ],
)  # fmt: skip
def test_nothing_of_this_machine_is_in_reach(name: str) -> None:
    """Scripts cannot use files, processes or other parts of the system."""
    with pytest.raises(Fault, match=r"nonexistent global variable|a nil value"):
        plainly(f"return {name}.x")


def test_a_script_finds_no_way_out() -> None:
    """Each script has its own Lua state, so it cannot change or see anything of another script."""
    assert plainly("return getmetatable('').__index == string") == 1
    plainly("string.rep = nil; redis = nil; rawset(_G, 'leak', 1)")
    assert plainly("return rawget(_G, 'leak') == nil and string.rep ~= nil and redis ~= nil") == 1
    with pytest.raises(Fault, match="bytecode"):
        run(b"\x1bLua", [], [], lambda words: None)
    assert plainly("return setmetatable({}, {__index = function() error('no') end})") == []
    assert plainly("local t = {} t[1] = t return 1") == 1
    with pytest.raises(Fault, match="stack limit"):
        plainly("local t = {} t[1] = t return t")


@pytest.mark.parametrize(
    "source",
    [
        "string.rep('', 2147483647)",
        "string.find(string.rep('(', 1000000), '%b()')",
        "string.find(string.rep('a', 500000), string.rep('a', 1000000) .. 'b')",
        "return setmetatable({}, {__index = function() while true do end end})",
        "error(setmetatable({}, {__index = function() while true do end end}))",
        "error(setmetatable({}, {__tostring = function() while true do end end}))",
        "local t, text = {}, string.rep('a', 1000000) for i = 1, 100000 do t[i] = text end table.sort(t)",
        "local t, text = {}, string.rep('a', 1000000) for i = 1, 100000 do t[i] = text end table.sort(t, string.upper)",
        "string.gsub(string.rep('a', 1000000), 'a', string.gmatch(string.rep('a', 4000), '.-b'))",
        "local t = {} for i = 1, 300000 do t[i] = i end setmetatable(t, {__index = table.maxn}) "
        "string.gsub(string.rep('a', 1000000), '', t)",
        "local t, u = {}, {} for i = 1, 100000 do t[i] = i end for i = 1, 9000 do u[{[t] = math.randomseed}] = "
        "table.foreach end table.foreach(u, table.foreach)",
        "local t = {1, 2, 3, 4, 5, 6, 7, 8, 9, 10} for _ = 1, 12 do t = {t, t, t, t, t, t, t, t, t, t} end return t",
    ],
)
def test_no_library_call_or_result_blocks_the_gateway(source: str) -> None:
    """No call of Lua's library and no value that a script returns may block the gateway.

    Lua's time limit does not work inside such calls. The time limit of the test itself finds a script that hangs.
    """
    try:
        assert plainly(source) in ([], None)
    except Fault:
        pass


def test_loaded_scripts_are_bounded() -> None:
    scripts = Scripts()
    first = scripts.load(b"return 0")
    for number in range(1, SCRIPTS_MAX + 1):
        last = scripts.load(b"return %d" % number)
    assert first not in scripts
    assert scripts.get(last.upper()) == b"return %d" % SCRIPTS_MAX


@pytest.mark.parametrize(
    "call", ["redis.pcall('get')", "pcall(redis.call, 'get')", "xpcall(function() redis.call('get') end, redis.call)"]
)
def test_a_script_cannot_catch_an_internal_exception_of_the_gateway(call: str) -> None:
    asked = []

    def ask(words: list[bytes]) -> None:
        asked.append(words)
        raise ValueError("not loaded")

    with pytest.raises(ValueError, match="not loaded"):
        run(f"{call} redis.call('later')".encode(), [], [], ask)
    assert asked == [[b"get"]]


def test_a_reply_beyond_the_memory_limit_stops_only_the_script() -> None:
    with pytest.raises(Fault, match="more than"):
        run(b"return {redis.call('get') .. 'x'}", [], [], lambda words: bytes(17 << 20))
