"""The public names of the last release still exist, and take the same arguments. docs/reference/api.md names them."""

import shutil
import subprocess
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import griffe
import pytest

from docs._generator.reference import BLOCKING, HANDED_OUT, PYTHON_PAGES, SHOWN_MEMBERS

LAST_RELEASE = "96a173d0"
ROOT = Path(__file__).parents[1]
PACKAGES = ("quorumcache", "sim")
PUBLIC_MODULES = (*PACKAGES, "quorumcache.client", "quorumcache.testing")
DOCUMENTED = [x for _, things in PYTHON_PAGES.values() for x in things if callable(x)] + list(BLOCKING.values())
FURTHER_NAMES = (
    *(f"quorumcache.core.config.{name}" for name in ("Limits", "NamespaceInfo", "RightInfo", "SignedConfiguration")),
    *(f"quorumcache.core.client.outcome.{name}" for name in ("Failed", "Found", "Missed", "Written")),
    "quorumcache.wire.keys.SigningKey",
)
#: The classes whose constructors users call.
CONSTRUCTED = {
    *{name for module in PUBLIC_MODULES for name in import_module(module).__all__} - {x.__name__ for x in HANDED_OUT},
    *(name.rpartition(".")[2] for name in FURTHER_NAMES),
    "SimulatedCluster",
}
#: griffe compares these as source text, so a renamed constant would count.
UNCHECKED = {"ATTRIBUTE_CHANGED_VALUE", "PARAMETER_CHANGED_DEFAULT"}


def load(folder: Path, packages=PACKAGES) -> griffe.ModulesCollection:
    loader = griffe.GriffeLoader(search_paths=[folder], allow_inspection=False, store_source=False)
    for package in packages:
        loader.load(package, try_relative_path=False)
    return loader.modules_collection


def alone(modules: griffe.ModulesCollection, path: str) -> griffe.Module:
    """Return a module that has only the thing at `path`, if that exists."""
    module = griffe.Module("public")
    try:
        thing = modules[path].final_target if modules[path].is_alias else modules[path]
    except (KeyError, griffe.AliasResolutionError):
        return module
    thing.public, module.members["thing"] = True, thing
    return module


def breaks(old: griffe.ModulesCollection, new: griffe.ModulesCollection, paths) -> Iterator[str]:
    for path in paths:
        for found in griffe.find_breaking_changes(alone(old, path), alone(new, path)):
            if found.kind.name not in UNCHECKED and is_for_users(found.obj):
                yield f"{found.obj.path}: {found.kind.value} {getattr(found.old_value, 'name', '')}"


def is_for_users(member: griffe.Object) -> bool:
    if member.path.startswith("quorumcache.core.messages."):
        return False
    if member.name == "__init__":
        return member.parent.name in CONSTRUCTED
    shown = {kind.__name__: names for kind, names in SHOWN_MEMBERS.items()}
    return member.name in shown.get(member.parent.name, [member.name])


def test_no_public_name_of_the_last_release_is_broken(tmp_path: Path) -> None:
    command = ["git", "archive", "-o", tmp_path / "release.zip", LAST_RELEASE, *PACKAGES]
    if not shutil.which("git") or subprocess.call(command, cwd=ROOT):
        pytest.skip("needs a git clone with the last release")
    shutil.unpack_archive(tmp_path / "release.zip", tmp_path)
    old = load(tmp_path)
    exported = [f"{module}.{name}" for module in PUBLIC_MODULES for name in old[module].exports]
    assert [path for path in (*exported, *FURTHER_NAMES) if not alone(old, path).members] == []
    documented = [f"{thing.__module__}.{thing.__name__}" for thing in DOCUMENTED]
    assert sorted(set(breaks(old, load(ROOT), [*exported, *documented, *FURTHER_NAMES]))) == []


def test_a_lost_name_method_or_keyword_is_found(tmp_path: Path) -> None:
    sources = {"old": "class A:\n def m(self): ...\ndef b(k=1): ...\nc = 1", "new": "class A: ...\ndef b(other=1): ..."}
    for name, source in sources.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "tiny.py").write_text(source)
    found = breaks(*(load(tmp_path / name, ["tiny"]) for name in sources), ["tiny.A", "tiny.b", "tiny.c"])
    assert [text.partition(":")[0] for text in found] == ["tiny.A.m", "tiny.b", "tiny.c"]
