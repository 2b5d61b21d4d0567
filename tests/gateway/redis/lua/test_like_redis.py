"""Scripts get the same replies from the gateway as from a real Redis server, with the same RESP types."""

import asyncio
from collections.abc import Iterator
from random import Random

import pytest

from quorumcache.gateway.redis import RedisGateway
from tests.gateway.redis.exact_gateway import client, gateway
from tests.support.real_redis import SERVER, Connection, real_redis

__all__ = ["client", "gateway"]

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(SERVER is None, reason="there is no redis-server to compare with"),
]

SCALARS = ["nil", "true", "false", "7", "-2.5", "'text'", r"'a\r\nb'", "type", "{}", "{ok = 'FINE'}", "{double = 1.5}"]
SCALARS += ["{big_number = '123456789012345678901234567890'}", r"{big_number = '1\r\n2'}", "{err = 'MY words'}"]
SCALARS += ["{verbatim_string = {format = 'txt', string = 'hi'}}", "{verbatim_string = {format = 'txt'}}"]
#: A map or set has only one key, because the order of several is not defined.
TABLES = [
    "{%s, %s}",
    "{map = {[%s or 1] = %s}}",
    "{set = {[%s or 1] = %s}}",
    "{map = %s and {}, %s}",
    "{[true] = %s, %s}",
]
TABLES += ["{map = {a = %s}, set = {%s}}", "{big_number = %s and 5, %s}"]
FIRST_LINES = [
    "#!lua", "#!lua ", "#!lua\r", "#!lua flags=", "#!lua flags=no-writes", "#!lua flags=allow-oom,allow-stale",
    "#!lua flags=no-cluster flags=no-writes", "#!lua flags=allow-cross-slot-keys", '#!lua "flags=no-writes"',
    "#!lua flags=no-writes,", "#!lua flags=no-writes,wrong", "#!lua flags=NO-WRITES", "#!lua no-writes", "#!lua name=x",
    "#!lua flags", '#!lua "flags', "#!luajit", "#!LUA", "#!", "#! lua", "#!python", "#!lua \0",
]  # fmt: skip


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with real_redis() as path:
        yield path


async def compare(server: str, gateway: RedisGateway, commands: list[list[str]]) -> None:
    """Check that the replies are equal. The line of a script's error does not count."""

    def ask_both() -> None:
        with Connection(server) as real, Connection(gateway.port) as ours:
            for command in [["FLUSHDB"], *commands]:
                expected, found = (
                    repr(each.ask(*map(str.encode, command))).split(" script: ")[0] for each in (real, ours)
                )
                assert found == expected or command[0] == "HELLO", command

    await asyncio.to_thread(ask_both)


def draw_value(chance: Random, depth: int) -> str:
    if depth == 0 or chance.random() < 0.3:
        return chance.choice(SCALARS)
    return chance.choice(TABLES) % (draw_value(chance, depth - 1), draw_value(chance, depth - 1))


@pytest.mark.parametrize("protocol", "23")
async def test_random_results(server: str, gateway: RedisGateway, protocol: str) -> None:
    chance = Random(1)
    values = [*SCALARS, *(draw_value(chance, 3) for _ in range(100))]
    scripts = [f"redis.setresp({chance.choice('23')}) return {value}" for value in values]
    await compare(server, gateway, [["HELLO", protocol], *(["EVAL", script, "0"] for script in scripts)])


@pytest.mark.parametrize("protocol", "23")
async def test_a_script_that_speaks_resp3(server: str, gateway: RedisGateway, protocol: str) -> None:
    commands = [["HELLO", protocol], ["HSET", "h", "a", "1"], ["SADD", "s", "a"], ["ZADD", "z", "1.5", "a"]]
    for call in ("hgetall h", "smembers s", "zscore z a", "get none", "zrange z 0 -1 withscores", "hmget h a b a"):
        script = "redis.setresp(3) local reply = redis.call(unpack(ARGV)) return {type(reply), reply}"
        commands.append(["EVAL", script, "0", *call.split()])
    await compare(server, gateway, commands)


async def test_first_lines(server: str, gateway: RedisGateway) -> None:
    commands = [["EVAL", "#!lua", "0"], ["SCRIPT", "LOAD", "#!lua flags=no-writes"]]
    for line in FIRST_LINES:
        commands += [["SCRIPT", "LOAD", f"{line}\nreturn 1"], ["EVAL_RO", f"{line}\nreturn 1", "0"]]
        commands.append(["EVAL", f"{line}\nreturn redis.pcall('del', KEYS[1])", "1", "k"])
    await compare(server, gateway, commands)


async def test_as_many_arguments_as_lua_can_unpack(server: str, gateway: RedisGateway) -> None:
    fill = "local t = {} for i = 1, ARGV[1] do t[i] = i end "
    calls = ["redis.call('rpush', KEYS[1], unpack(t))", "#cmsgpack.pack(unpack(t))", "pcall(math.max, unpack(t))"]
    commands = [["EVAL", f"{fill} return {call}", "1", "k", "7999"] for call in calls]
    commands[1][-1] = "3000"
    await compare(
        server, gateway, [*commands, ["EVAL", f"{fill} return (pcall(unpack, t))", "0", "8000"], ["LLEN", "k"]]
    )


#: Each `%s` is a call. Some of these statements ignore its reply, and others only seem to.
STATEMENTS = [
    "%s", "%s %s", "log(%s)", "log(\n%s\n)", "log(select(2, pcall(function()\n%s\nend)))", "pcall(error)\n%s",
    "xpcall(function()\n%s\nend, function() log('caught') end)", "for _ = 1, 120 do\n%s\nend",
    "local function f()\nreturn %s\nend\nlog(f())", "local function f()\n%s\nend\nlog(f())",
    "local x = %s log(x)", "log(redis.pcall('incr', 'list'))", "redis.pcall('incr', 'list')",
]  # fmt: skip
CALLS = ["redis.call('incr', 'n')", "call('incrby', 'n', 3)", "call('get', 'n')"] * 4 + ["call('incr', 'list')"]


async def test_commands_whose_replies_are_ignored(server: str, gateway: RedisGateway) -> None:
    chance, commands = Random(1), [["RPUSH", "list", "x"]]
    for _ in range(40):
        lines = [each % tuple(chance.choices(CALLS, k=each.count("%s"))) for each in chance.choices(STATEMENTS, k=5)]
        head = "local call, seen = redis.call, {} local function log(x) seen[#seen + 1] = x end\ncall('del', 'n')"
        commands.append(["EVAL", "\n".join([head, *lines, "return {seen, call('get', 'n')}"]), "2", "n", "list"])
    await compare(server, gateway, commands)


async def test_assignments_to_globals(server: str, gateway: RedisGateway) -> None:
    scripts = [f"{name} = 1" for name in ("new", "redis", "KEYS", "_G", "cjson", "_G.new")]
    scripts += [f"{name}.new = 1" for name in ("redis", "cjson", "bit", "getmetatable(_G)")]
    scripts += ["redis.call = 1", "pairs(nil)", "for name in pairs(bit) do if name == 'band' then return 1 end end"]
    scripts += [f"setmetatable({name}, {{}})" for name in ("_G", "redis", "1", "{}")]
    await compare(server, gateway, [["EVAL", script, "0"] for script in [*scripts, "return #rawget(_G, 'KEYS')"]])


@pytest.mark.parametrize(
    ("setting", "value", "default"),
    [
        ("encode_max_depth", "1", "1000"),
        ("decode_max_depth", "1", "1000"),
        ("encode_number_precision", "3", "14"),
        ("encode_invalid_numbers", "true", "false"),
        ("encode_invalid_numbers", "'null'", "false"),
        ("encode_keep_buffer", "false", "true"),
    ],
)
async def test_settings_of_cjson(server: str, gateway: RedisGateway, setting: str, value: str, default: str) -> None:
    uses = ["cjson.encode, {{1 / 3}}", "cjson.encode, {1 / 0, -1 / 0}", "cjson.decode, '[[1]]'"]
    results = ", ".join([f"cjson.{setting}({value})", *(f"{{pcall({use})}}" for use in uses)])
    await compare(server, gateway, [["EVAL", f"return {{{results}, cjson.{setting}({default})}}", "0"]])


HEADS = ["#!lua name=one"] * 12 + ["#!LUA NAME=two"] * 8
HEADS += ["", "#!lua", "#!lua name=", "#!lua name=a-b", "#!js name=one", "#!lua name=a name=b", "#!lua name=a x=1"]
BODIES = ["return {keys, args}", "return redis.call('incr', keys[1])", "return cjson.encode(args)", "return KEYS"]
BODIES += ["redis.call('incrby', keys[1], 'x')", "return register('late', type)", "new = 1"]
#: `%s` is a function. A library has one, because the order of several is not defined.
REGISTRATIONS = ["register('f', %s)", "register('g', %s)", "register{function_name = 'f', callback = %s}"] * 4
REGISTRATIONS += [
    "register{function_name = 'g', CALLBACK = %s, description = 7, flags = {'allow-oom', 'NO-WRITES'}}",
    "redis.log(redis.LOG_DEBUG, 'x') register{function_name = 'f', callback = %s, flags = {'no-writes'}}",
] * 4
REGISTRATIONS += [
    "local f = %s", "register(%s)", "register('f', %s, 1)", "register({}, %s)", "register('f', {%s})",
    "register('a b', %s)", "register{callback = %s}", "register{function_name = 'f', other = %s}",
    "register{function_name = 'f', callback = %s, flags = {'x'}}", "register{function_name = 'f', flags = %s}",
    "register{function_name = 'f', description = %s}", "local f = %s register('f', f) register('f', f)",
    "register('f', %s) redis.call('ping')", "register('f', %s) math.random()", "register('f', %s) new = 1", "%s (",
]  # fmt: skip
FUNCTION_COMMANDS = ["FCALL f 1 n x", "FCALL g 1 n", "FCALL_RO f 1 n", "FCALL_RO g 1 n", "FCALL f 2 n", "FCALL g x"] * 2
FUNCTION_COMMANDS += ["FUNCTION LIST LIBRARYNAME O* WITHCODE", "FUNCTION LIST LIBRARYNAME two", "FUNCTION STATS"] * 2
FUNCTION_COMMANDS += ["FUNCTION DELETE one", "FUNCTION DELETE two", "FUNCTION FLUSH NOW", "FUNCTION LIST X"]
FUNCTION_COMMANDS += ["FUNCTION KILL", "SCRIPT KILL", "FUNCTION LOAD X Y", "FUNCTION DELETE"]


@pytest.mark.parametrize(
    ("protocol", "count"), [("3", 25), *(pytest.param(each, 200, marks=pytest.mark.thorough) for each in "23")]
)
async def test_random_libraries(server: str, gateway: RedisGateway, protocol: str, count: int) -> None:
    chance, commands = Random(protocol), [["HELLO", protocol], ["FUNCTION", "FLUSH"]]
    for _ in range(count):
        code = chance.choice(REGISTRATIONS) % f"function(keys, args) {chance.choice(BODIES)} end"
        source = f"{chance.choice(HEADS)}\nlocal register = redis.register_function\n{code}"
        commands.append(["FUNCTION", "LOAD", *chance.choice([[], ["REPLACE"], ["REPLACE"]]), source])
        commands += [each.split() for each in chance.choices(FUNCTION_COMMANDS, k=2)]
    await compare(server, gateway, commands)
