"""EVAL, EVALSHA and SCRIPT run scripts, and limit what Lua may do (docs/reference/redis-gateway.md)."""

import asyncio
import sys
from asyncio.subprocess import PIPE, STDOUT
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.exceptions import NoScriptError, ResponseError

from quorumcache.gateway.redis.lua.runner import sha_of
from tests.gateway.redis.exact_gateway import DATABASES, client, gateway, r
from tests.support.redis_gateway import refused, serving

__all__ = ["client", "gateway", "r"]

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.filterwarnings("ignore:Call to deprecated:DeprecationWarning"),
]
RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"


async def test_lua_values_become_the_same_replies_as_in_redis(r: Any) -> None:
    """Lua values become the same replies as in Redis."""
    for script, expected in (
        ("return 1", 1),
        ("return 3.9", 3),
        ("return 'text'", b"text"),
        ("return true", 1),
        ("return false", None),
        ("return {1, 'two', {3}, nil, 5}", [1, b"two", [3]]),
        ("return redis.status_reply('FINE')", b"FINE"),
        ("return {ARGV[1], ARGV[2], #KEYS}", [b"a", b"b", 0]),
        ("return redis.sha1hex('')", b"da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("return string.gsub('hello', 'l', 'L')", b"heLLo"),
        ("return {string.match('key=value', '(%w+)=(%w+)')}", [b"key", b"value"]),
        ("return string.gsub('hello', '(e)(.)', function(a, b) return b .. a end, 1)", b"hlelo"),
        ("return string.gsub('hello', '[el]', {e = 'a', l = false})", b"hallo"),
        ("local t = {2, 1, 3} table.sort(t) return t", [1, 2, 3]),
        ("local t = {2, 1, 3} table.sort(t, function(a, b) return a > b end) return t", [3, 2, 1]),
        ("return table.foreach({7}, function(key, value) return key + value end)", 8),
        ("local ok, problem = pcall(error, 'no') return tostring(problem)", b"no"),
        ("return type(redis.pcall('nonsense'))", b"table"),
    ):
        assert await r.eval(script, 0, "a", "b") == expected, script
    with refused("my own words"):
        await r.eval("return redis.error_reply('ERR my own words')", 0)


async def test_a_script_reads_and_writes_its_key(r: Any) -> None:
    await r.set("k", "5", ex=1000)
    script = "local n = redis.call('incrby', KEYS[1], ARGV[1]) redis.call('pexpire', KEYS[1], 5000) return n * 2"
    assert await r.eval(script, 1, "k", 2) == 14
    assert await r.get("k") == b"7"
    assert 0 < await r.pttl("k") <= 5000
    assert await r.eval("return redis.call('get', KEYS[1])", 1, "nothing") is None
    assert await r.eval("return redis.call('set', KEYS[1], ARGV[1], 'NX')", 1, "new", "v") == b"OK"
    assert await r.eval("return redis.call('set', KEYS[1], ARGV[1], 'NX')", 1, "new", "w") is None
    assert (await r.eval(RELEASE, 1, "new", "w"), await r.eval(RELEASE, 1, "new", "v")) == (0, 1)
    assert await r.exists("new") == 0
    assert await r.eval("return redis.call('ttl', KEYS[1])", 1, "gone") == -2


async def test_a_script_can_change_a_json_value(r: Any) -> None:
    """A script can change a JSON value. If the value is not valid JSON, nothing changes."""
    script = """
        local item = cjson.decode(redis.call('get', KEYS[1]))
        item.count = item.count + 1
        return redis.call('set', KEYS[1], cjson.encode(item))
    """
    await r.set("k", '{"count": 6}')
    assert await r.eval(script, 1, "k") == b"OK"
    assert await r.get("k") == b'{"count":7}'
    await r.set("k", "[1")
    with refused("Expected comma or array end but found T_END at character 3"):
        await r.eval(script, 1, "k")
    assert await r.get("k") == b"[1"


async def test_evalsha_runs_a_loaded_script(r: Any) -> None:
    """EVALSHA runs a script that was loaded before."""
    sha = await r.script_load(RELEASE)
    assert sha == sha_of(RELEASE.encode()).decode()
    await r.set("k", "mine")
    assert await r.evalsha(sha, 1, "k", "mine") == 1
    assert await r.script_exists(sha, "f" * 40) == [True, False]
    with pytest.raises(NoScriptError):
        await r.evalsha("f" * 40, 1, "k")
    registered = r.register_script("return redis.call('append', KEYS[1], ARGV[1])")
    assert await registered(keys=["k"], args=["ab"]) == 2
    assert await r.script_flush() is True
    assert await registered(keys=["k"], args=["cd"]) == 4
    assert await r.script_exists(sha) == [False]


async def test_all_of_a_script_takes_effect_or_nothing(r: Any) -> None:
    """A script that fails changes nothing. Redis would keep the writes before the error."""
    await r.set("k", "before")
    for script in (
        "redis.call('set', KEYS[1], 'half') error('no')",
        "redis.call('set', KEYS[1], 'half') redis.call('incr', KEYS[1])",
    ):
        with pytest.raises(ResponseError):
            await r.eval(script, 1, "k")
        assert await r.get("k") == b"before"


async def test_invalid_scripts_and_arguments_are_refused(r: Any) -> None:
    for words, told in (
        (("return 1", "x"), "not an integer"),
        (("return 1", -1), "can't be negative"),
        (("return 1", 2, "k"), "greater than number of args"),
        (("return redis.call('nonsense')", 1, "k"), "Unknown Redis command"),
        (("return redis.call('eval', 'return 1', 0)", 1, "k"), "not allowed from script"),
        (("return redis.call('multi')", 1, "k"), "not allowed from script"),
        (("return redis.call('get')", 1, "k"), "Wrong number of args"),
        (("return redis.call('get', {})", 1, "k"), "must be strings or integers"),
        (("return nonsense(", 0), "Error compiling script"),
        (("x" * 270_000, 0), "at most 262144 bytes"),
    ):
        with refused(told):
            await r.execute_command("EVAL", *words)
    with refused("Try SCRIPT HELP"):
        await r.execute_command("SCRIPT", "NONSENSE")
    with refused("No scripts in execution"):
        await r.execute_command("SCRIPT", "KILL")


async def test_a_script_that_runs_too_long_changes_nothing(client: Any, r: Any) -> None:
    async with serving(client, databases=DATABASES, script_s_max=0.1) as hasty, Redis(port=hasty.port) as other:
        assert await other.config_get("lua-time-limit") == {"lua-time-limit": "100"}
        with refused("ran for more than 100 ms"):
            await other.eval("redis.call('set', KEYS[1], 1) while true do end", 1, "k")
        assert await other.eval("return redis.call('exists', KEYS[1])", 1, "k") == 0
    assert hasty.lua.process is None


async def test_scripts_can_be_turned_off(client: Any) -> None:
    async with serving(client, databases=DATABASES, scripts=False) as strict, Redis(port=strict.port) as other:
        for words in (("EVAL", "return 1", 0), ("EVALSHA_RO", "f" * 40, 0), ("SCRIPT", "LOAD", "return 1")):
            with refused("scripts are turned off"):
                await other.execute_command(*words)
        assert strict.lua.process is None


async def test_a_script_with_a_key_needs_compare_and_set(r: Any) -> None:
    """Scripts with a key need a database with compare-and-set."""
    await r.select(1)
    with refused("needs compare-and-set"):
        await r.eval(RELEASE, 1, "k", "v")
    assert await r.eval("return ARGV[1]", 0, "x") == b"x"


async def test_scripts_that_race_lose_nothing(gateway: Any) -> None:
    """If the key changes while a script runs, the script runs again with the new value."""
    script = "local n = (tonumber(redis.call('get', KEYS[1])) or 0) + 1 redis.call('set', KEYS[1], n) return n"

    async def some(connected: Any) -> list[int]:
        return [int(await connected.eval(script, 1, "raced")) for _ in range(6)]

    async with Redis(port=gateway.port) as one, Redis(port=gateway.port) as two:
        await one.delete("raced")
        found = [number for part in await asyncio.gather(some(one), some(two)) for number in part]
        assert sorted(found) == list(range(1, 13))


async def test_locks_of_redis_py(r: Any) -> None:
    """redis-py releases, extends and reacquires its locks with scripts."""
    mine, theirs = r.lock("lock", timeout=20), r.lock("lock", timeout=20, blocking=False)
    assert await mine.acquire()
    assert not await theirs.acquire()
    assert await mine.extend(20)
    assert await mine.reacquire()
    assert await mine.owned()
    await mine.release()
    assert await theirs.acquire()
    await theirs.release()


async def test_locks_of_libraries(gateway: Any) -> None:
    """aiocache and dogpile.cache use scripts for their locks."""
    from aiocache import RedisCache
    from aiocache.lock import RedLock
    from aiocache.serializers import StringSerializer

    async with RedisCache(endpoint="127.0.0.1", port=gateway.port, serializer=StringSerializer()) as cache:
        async with RedLock(cache, "aio", lease=20):
            assert await cache.get("aio-lock") is not None
        assert await cache.get("aio-lock") is None
    await asyncio.to_thread(_dogpile, gateway.port)


def _dogpile(port: int) -> None:
    from dogpile.cache import make_region

    region = make_region().configure(
        "dogpile.cache.redis",
        arguments={"host": "127.0.0.1", "port": port, "distributed_lock": True, "thread_local_lock": False},
    )
    assert [region.get_or_create("made", lambda number=number: number) for number in (1, 2)] == [1, 1]
    region.backend.writer_client.close()


_DJANGO = """
import sys
from django.conf import settings
settings.configure(
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[1]}},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
from django.contrib.sessions.backends.cache import SessionStore
session = SessionStore()
session["user"] = 7
session.create()
again = SessionStore(session.session_key)
assert again["user"] == 7
again["user"] = 8
again.save()
assert SessionStore(session.session_key)["user"] == 8
again.flush()
assert "user" not in SessionStore(session.session_key)
print("fine")
"""


async def test_sessions_of_django(gateway: Any) -> None:
    """Django's sessions work. The test starts a process, because Django can only be configured once in each."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _DJANGO, f"redis://127.0.0.1:{gateway.port}/0", stdout=PIPE, stderr=STDOUT
    )
    told, _ = await process.communicate()
    assert told.strip() == b"fine", told.decode()
