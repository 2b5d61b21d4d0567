"""The guides, examples and notebooks use only public names. docs/reference/api.md has the rule."""

import re
from importlib import import_module
from pathlib import Path

from docs._generator.reference import PYTHON_PAGES

ROOT = Path(__file__).parents[2]
PACKAGES = ("quorumcache", "sim")
PUBLIC_MODULES = (*PACKAGES, "quorumcache.client", "quorumcache.testing")
#: The table of docs/reference/api.md.
FURTHER_NAMES = tuple(
    f"{module}.{name}"
    for module, names in re.findall(
        r"(?m)^\| `((?:quorumcache|sim)[\w.]+)` \|(.*)", (ROOT / "docs/reference/api.md").read_text()
    )
    for name in re.findall(r"`(\w+)`", names)
)
EXPORTED = {f"{module}.{name}" for module in PUBLIC_MODULES for name in import_module(module).__all__}
GUIDES = [
    *sorted(ROOT.glob("README*.md")),
    *sorted(
        page
        for page in ROOT.glob("docs/*/*.md")
        if page.parent.name != "internals" and page.name not in (*PYTHON_PAGES, "api.md", "changes.md")
    ),
]
#: Dotted words in guides that name no Python object: loggers, a file, a host, a command and a style of matplotlib.
NOT_OBJECTS = {
    *(f"quorumcache.{name}" for name in ("database", "outbox", "peers", "slow", "json", "svc")),
    "sim.study.paper",
}
IMPORT = re.compile(r"from ((?:quorumcache|sim)[\w.]*) import (\([^)]*\)|[\w, ]+)")


def imported_in(text: str) -> set[str]:
    """Return the dotted names that a text imports from the modules of this project."""
    lists = ((module, listed.strip("()").split(",")) for module, listed in IMPORT.findall(text))
    return {f"{module}.{each.split()[0]}" for module, listed in lists for each in listed if each.strip()}


def names_in(text: str) -> set[str]:
    """Return the dotted names of this project that a page imports or mentions."""
    return imported_in(text) | set(re.findall(r"(?<![\w./-])(?:quorumcache|sim)(?:\.\w+)+", IMPORT.sub("", text)))


def is_public(path: str) -> bool:
    """Return whether `path` is a public name, a member of one, or a module that has one."""
    public = {*EXPORTED, *FURTHER_NAMES}
    modules = {name.rpartition(".")[0] for name in public}
    return path in modules or any(f"{path}.".startswith(f"{name}.") for name in public)


def test_each_name_that_a_guide_imports_or_configures_is_public() -> None:
    internal = [
        f"{page.relative_to(ROOT)}: {name}"
        for page in GUIDES
        for name in sorted(names_in(page.read_text(encoding="utf-8")) - NOT_OBJECTS)
        # A variant patches the protocol's own code.
        if not is_public(name) and not (page.name == "variants.md" and name.startswith("quorumcache.core"))
    ]
    assert internal == [], "use a public name, or add this one to the table in docs/reference/api.md"


def test_examples_and_notebooks_import_only_public_names() -> None:
    programs = [*sorted(ROOT.glob("examples/**/*.py")), *sorted(ROOT.glob("notebooks/*.ipynb"))]
    imported = {(program.name, name) for program in programs for name in imported_in(program.read_text("utf-8"))}
    assert ("workers.py", "quorumcache.testing.LocalCluster") in imported
    # A variant patches the protocol's own code.
    internal = {name for _, name in imported if not is_public(name)} - {"quorumcache.core.client.read.ReadBatch"}
    assert internal == set(), "use a public name, or add this one to the table in docs/reference/api.md"


def test_each_fixture_of_the_plugin_is_public() -> None:
    plugin = "quorumcache.testing.pytest_plugin"
    fixtures = [name for name in vars(import_module(plugin)) if name.startswith("quorumcache_")]
    assert fixtures
    assert [name for name in fixtures if not is_public(f"{plugin}.{name}")] == []


def test_an_internal_name_in_a_guide_is_found() -> None:
    text = 'from quorumcache.net.tls import (\n NodePin as L,\n)\n"quorumcache.frameworks.backend.Backend"\nsim.run'
    internal = {name for name in names_in(text) if not is_public(name)}
    assert internal == {"quorumcache.net.tls.NodePin", "quorumcache.frameworks.backend.Backend"}
