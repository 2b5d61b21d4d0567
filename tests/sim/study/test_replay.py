"""Saved results replay, other code is noticed, and a damaged file gets a clear error."""

import json
import os
import runpy
import shlex
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import grimp
import msgspec
import pandas as pd
import pytest

import sim
from quorumcache.cli import app
from sim.__main__ import main
from sim.study import code_digest, recipe
from sim.study.code_digest import source_digest
from sim.study.sweep import Point, one

ROOT = Path(__file__).resolve().parents[3]
TINY = sim.SimConfig(operations=4, clients=1, keys=1, features=(), liars=1, byzantine_writers=0)
ATTACK = """
SHARE = 0.5

def is_due(node):
    return node.draw.random() < SHARE

def moody(node, source, request, honest, late_us=0):
    node.late_us = late_us
    return None if is_due(node) else honest
"""


@pytest.fixture(scope="module")
def table() -> Any:
    return sim.sweep({"lies": [["stale"], ["silent", "slow"]]}, [3], base=TINY, jobs=1, progress=False)


def defined(folder: Path, name: str, text: str) -> Any:
    (folder / name).write_text(text, encoding="utf-8")
    return runpy.run_path(str(folder / name))["moody"]


def for_german_excel(table: Any, path: Path) -> None:
    text = table.round(3).to_csv(sep=";", decimal=",", index=False, lineterminator="\r\n")
    path.write_bytes(f"sep=;\r\n{text};;;\r\n".encode("utf-16"))


@pytest.mark.parametrize(
    ("name", "save"),
    [("t.csv", lambda table, path: table.to_csv(path)), ("t.parquet", sim.save_table), ("t.txt", for_german_excel)],
)
def test_a_saved_table_is_read_back_and_replayed(table: Any, tmp_path: Path, name: str, save: Callable) -> None:
    save(table, tmp_path / name)
    read = sim.read_table(tmp_path / name)
    for column in ("lies", "seed", "digest", "code", "recipe", "messages", "violated", "config_lies"):
        assert list(read[column]) == list(table[column])
    fresh = sim.replay(tmp_path / name, jobs=1)
    assert list(fresh["differs"]) == ["", ""]
    assert list(fresh["lies"]) == ["stale", "silent,slow"]


def test_a_changed_figure_or_setting_is_reported(table: Any, tmp_path: Path, capsys: Any) -> None:
    changed = table.assign(available=[0.5, 1.0])
    changed.loc[1, "recipe"] = changed.loc[1, "recipe"].replace('"operations":4', '"operations":5')
    changed.to_csv(tmp_path / "t.csv")
    assert main(["replay", str(tmp_path / "t.csv")]) == 1
    assert "run 1, seed 3, differs in: available\nrun 2, seed 3, differs in: digest\n" in capsys.readouterr().out


def test_another_simulator_is_refused_unless_the_user_insists(table: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recipe, "SIMULATOR_DIGEST", "other")
    with pytest.raises(sim.OtherCode, match="the code differs"):
        sim.replay(table, jobs=1)
    assert list(sim.replay(table.iloc[1], anyway=True, jobs=1)["differs"]) == [""]


def test_the_printed_command_replays_own_code_and_notices_a_change(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("trace").write_text("a\nb\na\n")
    lie = partial(defined(tmp_path, "attack", ATTACK), late_us=7)
    config = sim.SimConfig(clients=1, features=(), liars=1, byzantine_writers=0)
    run = sim.run(config, 1, lies=[lie], workload=sim.CacheTrace("trace"), latencies={("a", "b"): 2}, mutant="no-salt")
    command = shlex.split(run.command)[3:]
    assert command[-2:] == ["--code", "attack"]
    assert main(command) == 0
    assert main(command[:-2]) == 2
    Path("trace").write_text("a\nb\nb\n")
    assert main(command) == 2
    assert main([*command, "--anyway"]) == 1


def test_a_digest_of_own_code_follows_helpers_and_constants_but_not_comments(tmp_path: Path) -> None:
    texts = [ATTACK, "# A note.\n" + ATTACK.replace("< SHARE", "<  SHARE  # Why?")]
    texts += [ATTACK.replace("0.5", "0.6"), ATTACK.replace("<", ">"), ATTACK.replace("=0", "=1")]
    first, commented, *others = (source_digest(defined(tmp_path, f"v{n}", text)) for n, text in enumerate(texts))
    assert first == commented
    assert len({first, *others}) == 4


def test_a_worker_with_other_code_refuses_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class OldWorker(ThreadPoolExecutor):
        def submit(self, function: Any, asking: str, *rest: Any) -> Any:
            return super().submit(function, asking.replace(code_digest.SIMULATOR_DIGEST, "newer"), *rest)

    with OldWorker(1) as pool, pytest.raises(sim.OtherCode, match="the sweep needs the simulator newer"):
        sim.sweep({"nodes": [4]}, [0], base=TINY, executor=pool)

    module = type(sys)("own_attack")
    exec(ATTACK, vars(module))
    monkeypatch.setitem(sys.modules, "own_attack", module)
    point = Point({}, TINY.but(lies=[module.moody]))
    task = (sys.modules[one.__module__]._platform(), point.loaded, point.packed, 0, None)
    assert one(*task)["ops"] == 4
    module.SHARE = 0.9
    with pytest.raises(sim.OtherCode, match="another version of your code"):
        one(*task)
    del module.moody
    with pytest.raises(sim.OtherCode, match="lacks a part of your code"):
        one(*task)


def test_each_file_that_a_run_imports_is_in_the_digest() -> None:
    imports = grimp.build_graph("quorumcache", "sim", cache_dir=None)
    covered = {name.removesuffix(".py").removesuffix("/__init__") for name in code_digest.deciding_files()}
    assert {name.replace(".", "/") for name in imports.find_upstream_modules("sim.protocol.results")} <= covered


def test_histories_and_tables_of_one_run_replay_even_with_a_plan_of_its_own(tmp_path: Path) -> None:
    plan = sim.run(TINY, 2).plan
    run = sim.run(TINY, 2, plan=msgspec.structs.replace(plan, steps=plan.steps[:2]), checkers=sim.CHECKERS[:2])
    for form in ("lines", "porcupine", "elle"):
        run.save_history(tmp_path / form, form)
    sim.save_table(run.ops, tmp_path / "ops.csv")
    for source in (*tmp_path.iterdir(), run.ops, run.recipe):
        assert list(sim.replay(source, jobs=1)["digest"]) == [run.digest]


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"", "not a valid CSV"),
        (b"seed,ok\n1,2\n", "has no recipe"),
        (b'seed,recipe\n1,"{""code"":1}"\n', "run 1: the recipe is damaged"),
        (b"seed,recipe\nTotal,\n", "row 1 has no recipe"),
        (b"PAR1 cut off", "not a valid Parquet"),
        (b'{"format":"quorumcache-history-1"}\n', "has no recipe"),
        (b"{", "not valid JSON"),
        (b"\xff\x00\xfe\x01" * 9, "cannot be read"),
    ],
)
def test_a_damaged_file_gets_a_clear_error(tmp_path: Path, content: bytes, says: str) -> None:
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(sim.BadSetting, match=says):
        sim.replay(tmp_path / "file")


def test_a_recipe_cannot_name_code_to_import(table: Any) -> None:
    made = json.loads(table["recipe"][0])
    made["settings"]["workload"] = {"name": "os.getcwd", "code": ""}
    with pytest.raises(sim.BadSetting, match="the recipe is damaged"):
        sim.replay(json.dumps(made), anyway=True)


@pytest.mark.parametrize("command", [("sim", "seeds"), ("quorumcache.cli", "sim", "seeds")])
def test_without_the_extra_both_commands_say_what_to_install(tmp_path: Path, command: tuple[str, ...]) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['networkx'] = None")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join((str(tmp_path), str(ROOT)))}
    done = subprocess.run([sys.executable, "-m", *command], env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert "pip install 'quorumcache[sim]'" in done.stderr
    assert "Traceback" not in done.stderr


def test_quorumcache_sim_passes_on_arguments_help_and_exit_status(capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run(["sim", "rules"]) == 0
    assert "quorum-2f" in capsys.readouterr().out
    assert app.run(["sim", "run", "--help"]) == 0
    assert "usage: quorumcache sim run" in capsys.readouterr().out
    assert app.run(["sim", "run", "--seed", "1", "--nodes", "3"]) == 2


def test_text_that_looks_like_a_formula_stays_text_in_a_csv_file(tmp_path: Path) -> None:
    keys = ["=1+1", "+a", "-a", "@a", "\t=a", " =a", "'=a", "'a", "a=b"]
    table = pd.DataFrame({"key": keys, "=name": pd.Categorical(keys), "offset": -1})
    sim.save_table(table.set_index("key"), tmp_path / "t.csv")
    cells = (tmp_path / "t.csv").read_text().replace("\n", ",").split(",")
    assert {cell for cell in cells if cell.strip().startswith(tuple("=+-@"))} == {"-1"}
    assert sim.read_table(tmp_path / "t.csv").to_dict("list") == table.to_dict("list")


def test_the_digests_cover_all_code_of_a_users_run_and_none_of_our_seeds() -> None:
    folders = {"/".join(name.split("/")[:2]) for name in code_digest.deciding_files() | code_digest.client_files()}
    assert folders >= {"sim/base", "sim/protocol", "sim/machines", "sim/programs", "quorumcache/client"}
    assert "sim/product" not in folders
