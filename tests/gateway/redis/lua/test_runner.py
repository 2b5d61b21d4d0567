"""The Lua worker has no key. A lost worker costs one script an error, and the next script works."""

import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from quorumcache.gateway.lua_worker import confinement
from quorumcache.gateway.redis.lua import process
from quorumcache.gateway.redis.lua.runner import ScriptRunner
from quorumcache.redis_store.errors import ErrorReply
from tests.gateway.redis.lua.lua import plainly, runner

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
thorough = pytest.mark.thorough


@pytest.fixture(scope="module")
def hasty() -> Iterator[ScriptRunner]:
    with closing(runner(0.1)) as made:
        yield made


@pytest.fixture
def lua() -> Iterator[ScriptRunner]:
    with closing(runner()) as made:
        yield made


def pid_of(lua: ScriptRunner) -> int:
    assert plainly("return 1", on=lua) == 1
    assert lua.process is not None
    return lua.process.pid


@pytest.mark.parametrize(
    "source",
    [
        "local function f() for i = 1, 200 do end return 1 + f() end xpcall(f, function() while true do end end)",
        "table.insert({}, -2^31 + 1, 1)",
        "repeat redis.pcall('get', 'x') until false",
        pytest.param("while true do pcall(function() while true do end end) end", marks=thorough),
        pytest.param("table.sort({3, 2, 1}, function() while true do end end)", marks=thorough),
        pytest.param("string.find(string.rep('a', 300000), string.rep('a-', 3) .. 'b')", marks=thorough),
        pytest.param("string.find(string.rep('(', 1000000), '%b()')", marks=thorough),
        pytest.param("string.rep('', 2147483647)", marks=thorough),
        pytest.param("local t = {1, 2} for _ = 1, 40 do t = {t, t} end return t", marks=thorough),
    ],
)
def test_an_endless_script_is_ended_with_its_worker(hasty: ScriptRunner, source: str) -> None:
    before = pid_of(hasty)
    with pytest.raises(ErrorReply, match="ran for more than 100 ms"):
        plainly(source, on=hasty)
    with pytest.raises(ProcessLookupError):
        os.kill(before, 0)
    assert pid_of(hasty) != before


@pytest.mark.parametrize(
    "source",
    [
        "local x = 'x' while true do x = x .. x end",
        "return redis.call('get') .. 'x'",
        pytest.param("local t while true do t = {t} end", marks=thorough),
        pytest.param(
            "local t = {} pcall(function() while true do t = {t} end end) while 1 do t = {t} end", marks=thorough
        ),
    ],
)
def test_scripts_work_after_one_that_took_too_much_memory(lua: ScriptRunner, source: str) -> None:
    before = pid_of(lua)
    with pytest.raises(ErrorReply, match="needs more than 64 MiB"):
        lua.run(source.encode(), [], [], lambda words: bytes(33 << 20))
    for _ in range(50):  # Python's collector has to run meanwhile.
        assert plainly("return #cmsgpack.unpack(cmsgpack.pack({{}, {}, {}}))", on=lua) == 3
    assert pid_of(lua) == before


def test_a_crash_of_lua_is_an_error(lua: ScriptRunner) -> None:
    """Lua's matcher calls itself for each `?`, until the stack of the process is full."""
    with pytest.raises(ErrorReply, match=f"Lua worker ended with signal {signal.SIGSEGV:d}"):
        plainly("return ('a'):rep(1e6):find(('a?'):rep(1e6))", on=lua)
    assert plainly("return 1", on=lua) == 1


def test_a_paused_worker_is_replaced(hasty: ScriptRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    os.kill(pid_of(hasty), signal.SIGSTOP)
    monkeypatch.setattr(process, "PATIENCE_S", 0.1)
    with pytest.raises(ErrorReply, match=r"did not answer|ran for more than"):
        plainly("return 1", bytes(1 << 20), on=hasty)
    monkeypatch.undo()
    assert plainly("return 1", on=hasty) == 1


def test_endless_scripts_let_other_clients_have_their_turn() -> None:
    next_turn: list[Callable[[], None]] = []
    with closing(ScriptRunner(0.1, next_turn.append)) as lua:
        for problem in ("ran for more than", "ran for more than", "^BUSY"):
            with pytest.raises(ErrorReply, match=problem):
                plainly("while true do end", on=lua)
        next_turn[0]()
        assert plainly("return 1", on=lua) == 1


def test_each_script_gets_its_own_result_whatever_ended_the_one_before(lua: ScriptRunner) -> None:
    chance = random.Random(1)
    for number in range(150):
        pid, at = pid_of(lua), chance.randrange(4)
        event = chance.choices(["none", "stop", "kill", "interrupt"], [30, 30, 1, 1])[0]

        def ask(words: list[bytes], pid: int = pid, at: int = at, event: str = event) -> bytes:
            if int(words[0]) == at and event == "kill":
                os.kill(pid, signal.SIGKILL)
            elif int(words[0]) == at and event != "none":
                raise LookupError if event == "stop" else KeyboardInterrupt
            return words[1]

        source = b"local t = {} for i = 0, 3 do t[i + 1] = select(2, pcall(redis.call, i, ARGV[1])) end return t"
        if event == "none":
            assert lua.run(source, [], [b"%d" % number], ask) == [b"%d" % number] * 4
        else:
            with pytest.raises({"stop": LookupError, "kill": ErrorReply, "interrupt": KeyboardInterrupt}[event]):
                lua.run(source, [], [b"%d" % number], ask)


@on_linux
def test_the_worker_inherits_no_variable_and_no_file(
    lua: ScriptRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WRITER_KEY", "secret")
    with (tmp_path / "key").open("w") as key:
        os.set_inheritable(key.fileno(), True)
        worker = Path(f"/proc/{pid_of(lua)}")
    assert b"secret" not in (worker / "environ").read_bytes()
    files = sorted(str(each.readlink()).partition(":")[0] for each in (worker / "fd").iterdir())
    assert files == ["/dev/null", "/dev/null", "pipe", "socket"]
    assert "Max open files 0 0" in " ".join((worker / "limits").read_text().split())


@pytest.mark.parametrize("step", ["leave_file_system", "limit_resources"])
def test_a_confined_process_cannot_open_a_file(tmp_path: Path, step: str) -> None:
    (tmp_path / "key").write_text("secret")
    program = f"from {confinement.__name__} import *\nprint({step}())\nopen({str(tmp_path / 'key')!r})"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    if done.stdout == "False\n":
        pytest.skip("this system has no Landlock")
    assert "Permission denied" in done.stderr or "Too many open files" in done.stderr
