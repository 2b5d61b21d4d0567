"""Scripts see nothing of the machine or of each other, and cannot reach the faults that Redis has patched."""

from contextlib import closing
from typing import Any

import pytest

from quorumcache.gateway.lua_worker.interpreter import _bytecode_of
from quorumcache.gateway.lua_worker.unused import lines_with_unused_results
from quorumcache.gateway.lua_worker.varargs import padded
from quorumcache.gateway.redis.lua.scripting import SCRIPTS_MAX, Scripts
from quorumcache.redis_store.errors import ErrorReply
from tests.gateway.redis.lua.lua import plainly, run, runner


@pytest.mark.parametrize(
    "name",
    [
        "io", "os", "debug", "package", "require", "module", "python", "coroutine", "loadstring", "load", "loadfile",
        "dofile", "newproxy", "collectgarbage", "setfenv", "getfenv", "string.dump", "print",
    ],
)  # fmt: skip
def test_nothing_of_this_machine_is_in_reach(name: str) -> None:
    with pytest.raises(ErrorReply, match=r"nonexistent global variable|a nil value"):
        plainly(f"return {name}.x")


def test_a_script_leaves_nothing_for_the_next() -> None:
    plainly("string.rep = nil; redis.setresp(3); _G.redis = nil; rawset(_G, 'leak', 1); getmetatable('').__index = nil")
    assert plainly("return {rawget(_G, 'leak') == nil, ('x'):rep(2), redis ~= nil, false}") == [1, b"xx", 1, None]


def test_workers_draw_the_same_numbers_only_in_a_script_that_seeds_them() -> None:
    draw = "return {math.random(1e9), math.random(1e9)}"
    with closing(runner()) as one, closing(runner()) as two:
        for source in (draw, "math.randomseed(7) " + draw, draw):
            assert (plainly(source, on=one) == plainly(source, on=two)) == (source != draw)


def test_server_is_another_name_for_redis() -> None:
    assert plainly("server.call('ping') return server == redis") == 1


def test_bytecode_is_refused() -> None:
    with pytest.raises(ErrorReply, match="bytecode"):
        run(b"\x1bLua", [], [], lambda words: None)


def test_results_and_errors_call_no_metamethods() -> None:
    endless = "setmetatable({}, {__index = function() while true do end end, __tostring = error})"
    assert plainly(f"return {endless}") == []
    with pytest.raises(ErrorReply, match="failed with a table"):
        plainly(f"error({endless})")


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("local t = {} t[1] = t return t", "stack limit"),
        ("local t = {} t.map = {[t] = 1} return t", "stack limit"),
        ("local x = ('x'):rep(2^24) return {x, x, x, x, x}", "a value has at most"),
        ("local x = ('x'):rep(2^24) redis.call(x, x, x, x, x)", "the arguments have more than"),
    ],
)
def test_values_that_leave_lua_are_bounded(source: str, problem: str) -> None:
    with pytest.raises(ErrorReply, match=problem):
        plainly(source)


@pytest.mark.parametrize(
    "limits",
    ["0, 2147483647", "-2147483648, 2147483647", "'-2', '2147483647'", "-1, 2^32 + 2^31 - 1", "2^31, -2^31 - 1"],
)
def test_unpack_refuses_a_range_that_overflows(limits: str) -> None:
    with pytest.raises(ErrorReply, match="too many results to unpack"):
        plainly(f"return {{unpack({{1, 2, 3}}, {limits})}}")


@pytest.mark.parametrize(
    ("limits", "count"),
    [
        ("nil", 3),
        ("2", 2),
        ("1, 0", 0),
        ("2147483647, -2147483648", 0),
        ("-2^31, -2^31 + 1", 2),
        ("2^31 - 1, 2^31 - 1", 1),
    ],
)
def test_unpack_allows_other_ranges(limits: str, count: int) -> None:
    assert plainly(f"return select('#', unpack({{1, 2, 3}}, {limits}))") == count


def test_missing_arguments_do_not_overrun_the_stack() -> None:
    names = ", ".join(f"p{number}" for number in range(150))
    source = f"local function f({names}, ...) return ... end local function g(n) f() return n > 0 and g(n - 1) or 7 end"
    assert plainly(f"{source} return g(3000)") == 7


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (
            "local function f(a, b, c, d, ...) return {a, d, select('#', ...)} end return f(1, 2, 3, 4, nil, nil)",
            [1, 4, 2],
        ),
        ("local function f(a, b, c, d, ...) return {d == nil, select('#', ...)} end return f(1)", [1, 0]),
        ("local t = {n = 5} function t:f(a, b, c, ...) return {self.n, c, ...} end return t:f(1, 2, 3, 4)", [5, 3, 4]),
        ("local function f(a, b, c, d, ...) return #arg end return f(1, 2, 3, 4, 5, 6)", 2),
        (
            "local f = function --[[ ) ]] (a, b, c, d, ... -- , end\n) if a then for _ = 1, 2 do end end "
            "return 'end\\'' .. [=[ ]] end ]=] .. \"do\" .. (function(e, f, g, h, ...) return e end)(a) end "
            "return f('!') -- function(",
            b"end' ]] end do!",
        ),
    ],
)
def test_a_padded_function_does_the_same(source: str, expected: Any) -> None:
    assert padded(source.encode()) is not None
    assert plainly(source) == expected


def test_a_padded_script_keeps_its_line_numbers() -> None:
    with pytest.raises(ErrorReply, match=r"user_script:3: no .* on @user_script:3"):
        plainly("local function f(a, b, c, d, ...)\n\nerror('no') end\nf()")


def test_ordinary_patterns_work_on_long_texts() -> None:
    text = b"word " * 2000 + b"2026-03-01 12:30:59"
    assert plainly("return string.match(ARGV[1], '^%s*(.-)%s*$')", b" " + text + b" ") == text
    assert plainly("return string.match(ARGV[1], '(%d+)-(%d+)-(%d+) (%d+):(%d+):(%d+)')", text) == b"2026"


def test_loaded_scripts_are_bounded() -> None:
    scripts = Scripts(lambda source: None)
    first = scripts.load(b"return 0")
    for number in range(1, SCRIPTS_MAX + 1):
        last = scripts.load(b"return %d" % number)
    assert first not in scripts
    assert scripts.get(last.upper()) == b"return %d" % SCRIPTS_MAX


@pytest.mark.parametrize(
    "call",
    [
        "redis.pcall('get')",
        "while true do pcall(redis.call, 'get') end",
        "xpcall(function() redis.call('get') end, function() while true do end end)",
        "xpcall(error, function() redis.call('get') end)",
    ],
)
def test_a_script_cannot_catch_an_internal_exception_of_the_gateway(call: str) -> None:
    asked = []

    def ask(words: list[bytes]) -> None:
        asked.append(words)
        raise ValueError("not loaded")

    with pytest.raises(ValueError, match="not loaded"):
        run(f"{call} redis.call('later')".encode(), [], [], ask)
    assert asked == [[b"get"]]
    assert plainly("return 1") == 1


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("redis.call('a')\nredis.call('b')\nreturn 1", 1),
        ("for reply in redis.call, 'a', 'b' do type(1) return reply end", b"reply"),
        ("local function f() return redis.call('a') end\nlocal x = f()\nreturn x", b"reply"),
        ("getmetatable('').__mul = redis.call\nlocal x = 'a' * 'b' redis.call('c')\nreturn x", b"reply"),
        ("local x\nx = ('a'):gsub('a', redis.call)\nreturn x", b"reply"),
    ],
)
def test_a_reply_that_the_script_uses_is_never_deferred(source: str, expected: Any) -> None:
    assert run(source.encode(), [], [], lambda words: b"reply") == expected


@pytest.mark.parametrize(
    ("call", "item_words", "is_joined"),
    [
        ("'RPUSH', 'k', i", 1, True),
        ("'hset', 'k', 'f' .. i, tostring(i)", 2, True),
        ("'zadd', 'k', i, 'm'", 2, True),
        ("'zadd', 'k', 'nx', i", 2, False),
        ("'sadd', 'k', i, i", 2, False),
        ("'sadd', 'k', string.rep('x', 257)", 1, False),
        ("'append', 'k', i", 1, False),
    ],
)
def test_a_loop_of_single_items_is_joined_in_its_order(call: str, item_words: int, is_joined: bool) -> None:
    def asked_by(body: str) -> list[list[bytes]]:
        asked: list[list[bytes]] = []
        source = f"for i = 1, 300 do {body} if i == 200 then redis.pcall('ping', '', 'middle') end end"
        run(source.encode(), [], [], asked.append)
        return asked

    together, alone = asked_by(f"redis.call({call})"), asked_by(f"local reply = redis.call({call})")
    assert len(alone) == 301
    assert (len(together) < 100) == is_joined
    assert [word for words in together for word in words[2:]] == [word for words in alone for word in words[2:]]
    assert all(len(words) % item_words == 0 for words in together if words[0] != b"ping")


@pytest.mark.parametrize("rest", ["return 1", "error('later')", "return redis.pcall('later')"])
def test_a_joined_command_that_fails_ends_the_script_in_its_line(rest: str) -> None:
    source = f"\nfor i = 1, 100 do redis.call('rpush', 'k', tostring(i)) end\n{rest}".encode()
    with pytest.raises(ErrorReply, match=r"^MY words script: .* on @user_script:2"):
        run(source, [], [], lambda words: ErrorReply("MY words") if b"99" in words else 1)


@pytest.mark.parametrize("rest", ["return 1", "error('later')", "return redis.call('later')"])
def test_a_deferred_command_that_fails_ends_the_script_in_its_line(rest: str) -> None:
    source = f"redis.call('good')\nredis.call('bad')\nredis.call('later')\n{rest}".encode()
    assert lines_with_unused_results(_bytecode_of(source, b"script")).startswith(b"\1\1\1")
    asked = []

    def ask(words: list[bytes]) -> Any:
        asked.extend(words)
        return ErrorReply("MY words") if words == [b"bad"] else 1

    with pytest.raises(ErrorReply, match=r"^MY words script: .* on @user_script:2"):
        run(source, [], [], ask)
    assert asked == [b"good", b"bad"]
    assert plainly("return 1") == 1
