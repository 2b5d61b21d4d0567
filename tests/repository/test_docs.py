"""The documents match the code: links have targets, examples compile, and names and limits are the same."""

import re
from pathlib import Path

import pytest

import quorumcache
from docs._generator import reference
from quorumcache import client
from quorumcache.core import merkle, model
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, rules
from quorumcache.core.types.base import NAME_BYTES_MAX
from quorumcache.driver.namespace.operations import MANY_MAX
from quorumcache.gateway import http
from quorumcache.net.serving import answers, server
from quorumcache.wire import frame
from tests.support.cluster import configuration_of

ROOT = Path(__file__).resolve().parents[2]
SPEC = "docs/internals/spec"
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
_FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")


def text_of(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def anchors_of(text: str) -> set[str]:
    """Return the anchors of a page's headings, in the form that GitHub gives them."""
    headings = re.findall(r"^#+ (.+)$", _FENCE.sub("", text), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_lead_somewhere(page: Path) -> None:
    for target in _LINK.findall(_FENCE.sub("", page.read_text(encoding="utf-8"))):
        if re.match(r"[a-z]+:", target):
            continue
        path, _, anchor = target.partition("#")
        there = (page.parent / path).resolve() if path else page
        assert there.exists(), f"{page.name}: {target} leads nowhere"
        if anchor:
            assert anchor in anchors_of(there.read_text(encoding="utf-8")), f"{page.name}: no heading for {target}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_python_examples_compile(page: Path) -> None:
    for language, code in _FENCE.findall(page.read_text(encoding="utf-8")):
        if language == "python":
            compile(code, str(page), "exec")


def test_the_generated_reference_is_current() -> None:
    generated = {page.name: text for page in PAGES if reference.NOTICE in (text := page.read_text(encoding="utf-8"))}
    current = reference.pages()
    stale = sorted(name for name in generated.keys() | current.keys() if generated.get(name) != current.get(name))
    assert not stale, "run `make reference`"


def test_the_reference_has_each_public_class_and_function() -> None:
    described = {thing for _, things in reference.PYTHON_PAGES.values() for thing in things}
    public = {getattr(module, name) for module in (quorumcache, client) for name in module.__all__}
    assert public - described - set(reference.BLOCKING.values()) == {quorumcache.__version__, client.ABSENT}


def test_the_reference_of_the_client_begins_with_get_and_set() -> None:
    assert re.findall(r"# `Client\.(\w+)`", text_of("docs/reference/python-client.md"))[:2] == ["get", "set"]


def test_a_method_of_the_client_without_a_task_fails_the_reference(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client.Client, "stray", lambda self: None, raising=False)
    with pytest.raises(ValueError, match="`stray`"):
        reference.client_tasks()


def test_each_term_has_one_sentence_and_a_usual_word() -> None:
    text = text_of("docs/internals/glossary.md").split("## Words of the code")[0]
    rows = [[cell.strip() for cell in row.split("|")] for row in re.findall(r"(?m)^\| (?!term )(.*)\|$", text)]
    terms = [term for row in rows for term in row[0].split(", ")]
    assert not {term for term in terms if terms.count(term) > 1}
    for term, meaning, usual_word in rows:
        assert usual_word, term
        assert not re.search(r"[.;] |^(see )?\[", meaning), term


def test_both_readmes_have_the_same_tables() -> None:
    """Both pages have the same figures and links, row by row."""

    def rows(page: str) -> list[tuple[list[str], list[str]]]:
        lines = [line for line in text_of(page).splitlines() if line.startswith("| ")]
        return [(_LINK.findall(line), re.findall(r"\d{1,3}(?:,\d{3})+|\d+\.\d+", line)) for line in lines]

    assert rows("README.zh-CN.md") == rows("README.md")


def test_the_readme_has_the_figures_of_the_page_on_performance() -> None:
    """The README shows two digits at most, and turns the rates of one caller into milliseconds."""

    def rows(page: str, heading: str) -> list[list[float | None]]:
        section = text_of(page).partition(f"## {heading}\n")[2].partition("\n#")[0]
        found = re.findall(r"(?m)\|((?: (?:[\d,.]+|\N{EN DASH}) \|)+)$", section)
        cells = [row.replace(",", "").replace("|", "").split() for row in found]
        return [[float(cell) if cell[0].isdigit() else None for cell in row] for row in cells]

    def rounded(row: list[float | None]) -> list[float | None]:
        return [figure and (round(figure, 1) if figure < 1 else float(f"{figure:.2g}")) for figure in row]

    page = "docs/reference/performance.md"
    rates = [[memory, disk, redis, etcd] for memory, redis, _, disk, etcd in rows(page, "Beside Redis")]
    read, _, _, reads_of_tasks, _ = rates[:5]
    write, writes_of_workers, writes_with_agent, _, writes_of_redis_clients = rates[5:10]
    expected = [[rate and 1000 / rate for rate in row] for row in (read, write)]
    _, login, _, login_with_redis = rows(page, "Web pages")[-1]
    expected += [[None, login, login_with_redis, None], reads_of_tasks]
    expected += [writes_of_workers, writes_with_agent, writes_of_redis_clients]
    assert rows("README.md", "Speed") == [rounded(row) for row in expected]


def test_no_two_links_of_the_index_have_the_same_name() -> None:
    names = re.findall(r"\[([^\]]+)\]\(", text_of("docs/index.md").lower())
    assert not {name for name in names if names.count(name) > 1}


def test_pages_that_messages_and_alerts_name_exist() -> None:
    for path in (*ROOT.glob("quorumcache/**/*.py"), *ROOT.glob("deploy/**/*.y*ml"), *ROOT.glob("notebooks/*.ipynb")):
        for page, anchor in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text(encoding="utf-8")):
            assert (ROOT / page).exists(), f"{path}: {page}"
            assert not anchor or anchor in anchors_of(text_of(page)), f"{path}: {page}#{anchor}"


def test_the_encoding_example_is_what_the_code_makes() -> None:
    """§12: the example's bytes are the ones that the code produces."""
    slot = model.slot_of(b"default", b"greeting")
    stamp = model.stamp_of(1_700_000_000_000_000, bytes(range(32)), 0x0102030405060708)
    value_hash = model.value_hash_of(bytes(range(16)) + b"hello")
    header = model.encode_header(slot, stamp, model.PUT, value_hash, 5, 0)
    digest = model.digest_of(header)
    example = {
        "slot": slot.hex(),
        "shard": str(configuration_of(shards=1024).shard_of(slot)),
        "value hash": value_hash.hex(),
        "header": header.hex(),
        "digest": digest.hex(),
        "root of it": merkle.root_of(digest).hex(),
    }
    written = dict(re.findall(r"^([a-z ]+?) {2,}([0-9a-f]+)$", text_of(f"{SPEC}/12-encoding.md"), re.MULTILINE))
    assert written == example


def test_the_table_of_messages_matches_the_code() -> None:
    """§13: numbers, names and the order of fields are the same."""
    written = re.findall(r"^\| (\d+) \| `(\w+)` \| (.*) \|$", text_of(f"{SPEC}/13-messages.md"), re.MULTILINE)
    kinds = {kind.__name__: kind for pair in m.TABLE.items() for kind in pair} | {"Reject": m.Reject}
    assert {name for _, name, _ in written} == set(kinds)
    for number, name, fields in written:
        kind = kinds[name]
        assert kind.__struct_config__.tag == int(number)
        named = [word for word in re.findall(r"`(\w+)`", fields) if word in kind.__struct_fields__]
        assert list(dict.fromkeys(named)) == list(kind.__struct_fields__[2:]), name


def test_the_documented_codes_match_the_source() -> None:
    """§13: refusals, codes of commits and ballots, and rejections are the same."""
    for kind, codes in (
        ("refusal", m.REFUSALS),
        ("commit", dict(enumerate(m.COMMIT_CODES))),
        ("ballot", {code: name for code, name in m.BALLOT_CODES.items() if code and code not in m.REFUSALS}),
        ("reject", m.REJECTIONS),
    ):
        (row,) = re.findall(rf"^\| {kind} \| (.*) \|$", text_of(f"{SPEC}/13-messages.md"), re.MULTILINE)
        assert {int(code): name for code, name in re.findall(r"(\d+) `(\w+)`", row)} == codes


def test_the_documented_limits_match_the_code() -> None:
    defaults = Configuration.__dataclass_fields__
    page = text_of("docs/reference/limits.md")
    for row in (
        f"| key | {model.KEY_BYTES_MAX:,} bytes |",
        f"| field of a map, member of a set | {NAME_BYTES_MAX:,} bytes |",
        f"| namespace | {model.NAMESPACE_BYTES_MAX} bytes |",
        f"| value | {model.VALUE_BYTES_MAX:,} bytes,",
        f"| keys in one call | {MANY_MAX:,} |",
        f"| sessions of a node | {server.SESSIONS_MAX:,}, of which ",
        f"| `quota_bytes` of a namespace | {rules.QUOTA_BYTES_MIN:,} at least",
        f"| faulty nodes | f up to {rules.F_MAX} |",
        f"| nodes in a cluster | {rules.NODES_MAX:,} |",
        f"| shards | [chosen by `init`](administration.md#settings-of-a-cluster), {rules.SHARDS_MAX:,} at most |",
    ):
        assert row in page, row
    protocol = "".join(page.read_text(encoding="utf-8") for page in sorted((ROOT / SPEC).glob("*.md")))
    for words in (
        f"at most {model.HEADER_BYTES_MAX:,})",
        f"length of the metadata, at most {model.METADATA_BYTES_MAX:,} ",
        f"payloads of {frame.COMPRESS_BYTES_MIN:,} bytes and more",
        f"`grace_us`, {defaults['grace_us'].default // 1000} ms unless configured",
        f"several of about {answers.REPLIES_BYTES_GOAL >> 10} KiB",
        f"| `slots` (1 to {m.READ_FULL_SLOTS_MAX}) |",
        f"`entries` (at most {m.REPORT_ENTRIES_MAX},",
    ):
        assert words in protocol, words


def test_the_documented_http_statuses_match_the_code() -> None:
    rows = re.findall(r"^\| (\d{3}) \| ([^|]+) \|", text_of("docs/reference/http.md"), re.MULTILINE)
    told = {(int(status), name) for status, names in rows for name in re.findall(r"`(\w+)`", names)}
    code = text_of("quorumcache/gateway/http.py") + text_of("quorumcache/gateway/requests.py")
    given = {(int(status), name) for status, name in re.findall(r'(?:error|RefusedRequest)\(\s*(\d{3}), "(\w+)"', code)}
    assert (408, "too_slow") in given
    assert {(status, name) for _, status, name in http._STATUSES} | given <= told


def test_tests_named_in_the_tables_of_attacks_exist() -> None:
    named = re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", text_of("docs/internals/attacks.md"))
    assert named
    for path, name in named:
        assert f"def {name or 'test_'}" in text_of(path), f"{path} has no {name}"
