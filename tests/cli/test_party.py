"""Parties that do not trust each other found and change a cluster."""

import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorumcache.cli import exit_codes
from quorumcache.cli.app import app
from quorumcache.core.config import SignedConfiguration, amend, parties
from quorumcache.core.config.spares import Spare, SparePlan
from quorumcache.core.config.succession import check_successor
from quorumcache.errors import ConfigurationError
from quorumcache.files.founding import NAMESPACES
from quorumcache.files.party import create_party, read_party
from quorumcache.files.signing import read_draft, write_draft
from quorumcache.net.serving.http_server import free_ports
from quorumcache.wire.keys import SigningKey
from tests.support.command_line import run

NAMES = ("alice", "bob", "carol", "dave")
FILES = [f"{name}/{name}.party" for name in NAMES]
COPIES = [f"{name}/{name}.signed" for name in NAMES]
PAGE = Path(__file__).parents[2] / "docs" / "operate" / "parties.md"


@pytest.mark.thorough
def test_the_manual_leads_four_parties_to_a_running_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = re.findall(r"^\*\*(Each party|Anybody)\*\*(.*?)```sh\n(.*?)```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    ports, outputs = dict(zip(NAMES, free_ports(4), strict=True)), []
    for name in (*NAMES, "anybody"):
        (tmp_path / name).mkdir()
    with ExitStack() as nodes:
        for who, text, commands in steps:
            for name in NAMES if who == "Each party" else ("anybody",):
                monkeypatch.chdir(tmp_path / name)
                own = commands.replace("alice.example.org:7411", f"127.0.0.1:{ports.get(name)}").replace("alice", name)
                for _, *words in map(shlex.split, (own if name in NAMES else commands).splitlines()):
                    if words[0] == "node":
                        node = nodes.enter_context(subprocess.Popen([sys.executable, "-m", "quorumcache.cli", *words]))
                        nodes.callback(node.terminate)
                        continue
                    result = CliRunner().invoke(app, words, input="y\n", catch_exceptions=False)
                    assert result.exit_code == 0, result.output
                    outputs.append(result.output)
                for suffix in re.findall(r"hands over its `(.+?)`", text):
                    shutil.copy(name + suffix, tmp_path / "anybody")
                for file in re.findall(r"sends `(.+?)` to all", text):
                    for other in NAMES:
                        shutil.copy(file, tmp_path / other)
        assert outputs[-1].strip() == "world"
        assert "It works." in run("status", "--cluster", tmp_path / "anybody")[1]
        assert run("get", "hello", "--cluster", tmp_path / "anybody")[0] == exit_codes.EXIT_DENIED
    assert len(set(re.findall(r"Fingerprint: (\S+)", "".join(outputs)))) == 1


@pytest.fixture
def draft(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for port, name in enumerate(NAMES, 1):
        create_party(Path(name), name, f"{name}.invalid:{port}")
    assert run("party", "assemble", *FILES)[0] == 0
    return Path("founding.toml")


def sign(name: str, draft: Path) -> tuple[int, str]:
    return run("party", "sign", draft, "-c", name, "--fingerprint", read_draft(draft).configuration.fingerprint)


def refusal(*words: object) -> str:
    code, output = run(*words)
    assert code == exit_codes.EXIT_MISUSE, output
    return output


def edit(file: str | Path, old: str, new: str) -> None:
    Path(file).write_text(Path(file).read_text().replace(old, new))


def test_assemble_names_a_wrong_doubled_or_edited_file(draft: Path) -> None:
    assert run("party", "assemble", *reversed(FILES))[0] == 0
    assert "3 are too few" in refusal("party", "assemble", *FILES[:3])
    assert "both of a party alice" in refusal("party", "assemble", *FILES, FILES[0])
    assert "is a secret key" in refusal("party", "assemble", "bob/keys/node-bob.key")
    assert "is not a party's file" in refusal("party", "assemble", draft)
    edit(FILES[1], "bob.invalid", "eve.invalid")
    assert "bob.party: was edited" in refusal("party", "assemble", *FILES)


def test_a_partys_file_survives_another_encoding_and_a_new_address_keeps_the_keys(draft: Path) -> None:
    before = read_party(file := Path(FILES[0]))
    file.write_bytes(file.read_text().replace("\n", " \r\n\r\n").encode("utf-16"))
    assert read_party(file) == before
    assert read_party(create_party(Path("alice"), "alice", "a.invalid:9")) == replace(before, address="a.invalid:9")
    assert "does not list alice" in sign("alice", draft)[1]


def test_a_party_sees_the_risks_of_an_edited_draft_and_signs_no_other_fingerprint(draft: Path) -> None:
    fingerprint = read_draft(draft).configuration.fingerprint
    assert "Warning" not in sign("alice", draft)[1]
    edit(draft, "admins_needed = 3", "admins_needed = 4")
    edit(draft, 'readers = ["*"]', "")
    output = refusal("party", "sign", draft, "-c", "bob", "--fingerprint", fingerprint)
    assert "can block every change" in output
    assert "anybody may read" in output
    assert not Path(COPIES[1]).exists()


def test_parties_can_restrict_their_maps_without_a_warning(draft: Path) -> None:
    draft.write_text(re.sub(r'(?s)(name = "maps".*?writers = )\S+', r'\1["alice"]', draft.read_text()))
    output = sign("alice", draft)[1]
    assert "Warning" not in output


def test_a_party_whose_node_a_spare_replaced_is_voted_out_as_the_error_says(draft: Path) -> None:
    first = read_draft(draft).configuration
    plan = SparePlan(first, (Spare(SigningKey.generate().public, "spare.invalid:1"),), NAMES, 300, b"")
    replaced = plan.successors[first]["dave"]
    erin = read_party(create_party(Path("erin"), "erin", "erin.invalid:1"))
    with pytest.raises(ConfigurationError, match="set-node SPARE --name dave"):
        parties.add_party(replaced, erin, replacing="dave")
    renamed = amend.set_node(replaced, replaced.nodes[3].name, name="dave")
    check_successor(renamed, replaced)
    after = parties.add_party(renamed, erin, replacing="dave")
    assert list(parties.parties_in(after)) == ["alice", "bob", "carol", "erin"]


def test_finish_needs_one_unchanged_copy_from_each_party(draft: Path) -> None:
    assert not any(sign(name, draft)[0] for name in NAMES)
    assert re.search("dave .* is missing", refusal("party", "finish", *COPIES[:3]))
    assert "second copy from alice" in refusal("party", "finish", *COPIES, COPIES[0])
    edit(COPIES[3], "consortium", "other")
    assert "dave.signed: is not signed, or was edited" in refusal("party", "finish", *COPIES)
    assert sign("dave", Path(COPIES[3]))[0] == 0
    assert "different drafts" in refusal("party", "finish", *COPIES)


def test_a_node_refuses_a_cluster_file_that_its_party_did_not_sign(draft: Path) -> None:
    assert sign("alice", draft)[0] == 0
    key = SigningKey.generate()
    other = SignedConfiguration(replace(read_draft(draft).configuration, admins=(key.public,), admins_needed=1))
    write_draft(Path("alice/cluster.toml"), replace(other, signatures=((key.public, key.sign(other.signed_message)),)))
    assert "not the one that you signed" in refusal("node", "-c", "alice", "--name", "alice")


@pytest.mark.parametrize("count", [4, 5, 6, 7, 10])
def test_no_f_parties_can_make_split_or_block_a_change(count: int) -> None:
    new, *founders = (
        parties.Party(f"p{i}", f"p{i}.invalid:1", *(bytes([i, role]) * 16 for role in range(3)))
        for i in range(count + 1)
    )
    first = parties.first_configuration(founders, "c", (count - 1) // 3, NAMESPACES, 16)
    grown, swapped = parties.add_party(first, new), parties.add_party(first, new, replacing="p1")
    shrunk = parties.remove_party(grown, "p1")
    for each in (first, grown, swapped, shrunk):
        assert each.admins_needed == len(each.nodes) - each.f
        assert not parties.risks_for_parties(each)
    assert parties.parties_in(swapped) == parties.parties_in(shrunk) == {x.name: x for x in (new, *founders[1:])}
    assert not swapped.may_write(founders[0].writer, b"default")
    if count == first.n:
        with pytest.raises(ConfigurationError, match="--replace p1"):
            parties.remove_party(first, "p1")


def test_the_printed_command_the_manual_and_the_unit_use_the_same_storage(
    draft: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir("alice")
    command = sign(".", ".." / draft)[1].rpartition("run: ")[2]
    assert command in PAGE.read_text()
    unit = (PAGE.parents[2] / "deploy/systemd/quorumcache-node@.service").read_text()
    assert f"{command.strip()} " in unit.replace("%i", "alice").replace(" --durability power", "")


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "10.0.0.256", "10.1", "[1:::2]", "224.0.0.1", "a..b", "x" * 64])
def test_an_unreachable_address_is_refused_but_loads_if_it_was_signed(draft: Path, host: str) -> None:
    assert "cannot reach erin" in refusal("party", "new", "erin", "--address", f"{host}:1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorumcache.files.party.check_reachable", lambda *_: None)
        create_party(Path("dave"), "dave", f"{host}:4")
    assert "cannot reach dave" in refusal("party", "assemble", *FILES)
    edit(draft, "dave.invalid", host)
    assert all("Warning: others cannot reach dave" in sign(name, draft)[1] for name in NAMES)
    assert run("party", "finish", *COPIES)[0] == 0


@pytest.mark.parametrize("host", ["10.0.0.255", "[fe80::1%2]", "n_0", "1.example.org."])
def test_an_unusual_address_is_accepted(tmp_path: Path, host: str) -> None:
    assert read_party(create_party(tmp_path, "erin", f"{host}:1")).address == f"{host}:1"


def mail(file: str | Path, columns: int = 76, quote: str = "", *, cuts_words: bool = False) -> None:
    lines = [textwrap.fill(x, columns, break_long_words=cuts_words) for x in Path(file).read_text().splitlines()]
    body = "".join(f"{quote}{line} \r\n" for line in "\n".join(lines).splitlines())
    Path(file).write_bytes(f"Hi all,\n\nhere it is:\n{body}\n-- \nZoë\nhttps://a.invalid/?b=c\n".encode())


@pytest.mark.parametrize(("columns", "quote", "cuts_words"), [(76, "", False), (72, "> > ", False), (60, "  ", True)])
def test_all_files_survive_the_text_of_a_mail(draft: Path, columns: int, quote: str, cuts_words: bool) -> None:
    assert not any(sign(name, draft)[0] for name in NAMES)
    assert run("party", "finish", *COPIES)[0] == 0
    for file in map(Path, (FILES[0], draft, COPIES[0], "cluster.toml")):
        read = read_party if file.suffix == ".party" else read_draft
        before = read(file)
        mail(file, columns, quote, cuts_words=cuts_words)
        assert read(file) == before


@pytest.mark.parametrize("end", ["ttl_s_max 60", "\nttl_s_max: 60", "\nttl_s_max = 6 0", "\nBye\n[[rights]]", "{all}"])
def test_a_faulty_setting_is_not_dropped_as_a_greeting(draft: Path, end: str) -> None:
    draft.write_text(draft.read_text() + end.format(all=draft.read_text()))
    mail(draft)
    assert "not valid TOML" in refusal("party", "sign", draft, "-c", "alice")


def test_a_mail_with_two_parties_is_refused(draft: Path) -> None:
    Path("both").write_text(Path(FILES[0]).read_text() + Path(FILES[1]).read_text())
    assert "2 party files" in refusal("party", "assemble", "both", *FILES[1:])
