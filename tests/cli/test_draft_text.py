"""A signer sees everything: no two drafts look the same, and each gain of a key is named."""

import hashlib
import io
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from dataclasses import fields, is_dataclass, replace
from functools import cache
from pathlib import Path

import pytest

from quorumcache.cli.admin.plan import show_plan
from quorumcache.core.config import (
    Configuration,
    Limits,
    NamespaceInfo,
    NodeInfo,
    RightInfo,
    SignedConfiguration,
    WriterInfo,
    amend,
    parse_toml,
    to_toml,
)
from quorumcache.core.config.differences import differences
from quorumcache.core.config.succession import check_successor, removal_epoch_for
from quorumcache.errors import ConfigurationError
from quorumcache.files.signing import read_draft
from quorumcache.files.spares import read_plan
from tests.support.parties import (
    address,
    found,
    init,
    new_key,
    ok,
    own_change,
)


def public(name: str) -> bytes:
    return hashlib.sha256(name.encode()).digest()


WORDS = {
    "status": ("active", "read-only", "retired", "revoked"),
    "type": ("register", "counter", "exact"),
    "mode": ("quorum", "primary"),
    "encryption": ("none", "client"),
    "namespace": ("plain", "bids", "locks"),
    "address": ("one.invalid:1", "two.invalid:1"),
}
NEW_ITEMS = {
    "admins": (public("admin"),),
    "admin_names": (("c", public("admin")),),
    "nodes": (NodeInfo(0, "n9", public("n9"), "new.invalid:1"),),
    "writers": (WriterInfo("new", public("new")), WriterInfo("new", public("new"), "read-only")),
    "namespaces": (NamespaceInfo("new", "exact"),),
    "rights": (RightInfo(("job",), "bids", ("admin",)), RightInfo(("former",), "locks", ("write",))),
}


def rich_cluster(root: Path) -> Configuration:
    """Return a configuration with two or more items in each list. It is in the directory `own`."""
    own = init(root, count=5)
    config = parse_toml((own / "cluster.toml").read_text()).configuration
    admins = (*config.admins, *(bytes.fromhex(new_key(own, f"{name}.key", "admin")) for name in "ab"))
    wanted = replace(
        config,
        shards=16,
        admins=admins,
        admins_needed=2,
        admin_names=(("a", admins[1]), ("b", admins[2])),
        writers=(
            WriterInfo("shop", public("shop"), limits=Limits(keys_max=5)),
            WriterInfo("job", public("job"), limits=Limits(keys_max=9)),
            WriterInfo("reports", public("reports"), "read-only"),
            WriterInfo("former", public("former"), "retired"),
        ),
        namespaces=(
            NamespaceInfo("plain", readers=("*",)),
            NamespaceInfo("bids", writers=("shop",), readers=("shop", "former")),
            NamespaceInfo("locks", "exact", readers=("*",)),
            NamespaceInfo("seats", "exact", readers=("*",)),
        ),
        rights=(RightInfo(("job",), "bids", ("read",), "open/"), RightInfo(("*",), "bids", ("write",), "new/")),
    )
    (own / "edited.toml").write_text(to_toml(SignedConfiguration(wanted)))
    own_change(own, "draft", "edited.toml", keys=("keys/admin.key", "a.key"))
    return parse_toml((own / "cluster.toml").read_text()).configuration


def others(name: str, value: object) -> Iterator[object]:
    """Yield values that differ from `value` in one field. A field of an unknown type fails the test."""
    if is_dataclass(value):
        for field in (x.name for x in fields(value) if x.name != "index"):
            yield from (replace(value, **{field: x}) for x in others(field, getattr(value, field)))
    elif isinstance(value, tuple) and name in ("writers", "readers", "may") and isinstance(value[0], str):
        words = ("read", "write", "delete", "admin") if name == "may" else ("*", "anyone", "job", "reports", "former")
        yield from [(), value[::-1], *((x,) for x in words), *((*value, x) for x in words)]
    elif isinstance(value, tuple):
        for at, item in enumerate(value):
            yield from ((*value[:at], x, *value[at + 1 :]) for x in others("", item))
            if name:
                yield (*value[:at], *value[at + 1 :])
                yield (*value[:at], *value[at : at + 2][::-1], *value[at + 2 :])
        yield from ((*value[:at], x, *value[at:]) for x in NEW_ITEMS.get(name, ()) for at in (1, len(value)))
    elif isinstance(value, bool):
        yield not value
    elif isinstance(value, int):
        yield from (value + 1, value + 2)
    elif isinstance(value, bytes):
        yield from (public("one"), public("another"))
    else:
        assert isinstance(value, str), name
        yield from WORDS.get(name, (f"{value}x", f"{value}y"))


def drafts(config: Configuration, **also: object) -> Iterator[tuple[str, Configuration]]:
    """Yield the changed list or field, and the draft, for each valid change of one field."""
    base = replace(config, epoch=config.epoch + 1, previous=config.digest, **also)
    seen = {base}
    yield "nothing", base
    for name in (x.name for x in fields(config) if x.name not in ("epoch", "previous", *also)):
        for value in others(name, getattr(base, name)):
            new = tuple(replace(x, index=at) for at, x in enumerate(value)) if name == "nodes" else value
            with suppress(ConfigurationError):
                draft = replace(base, **{name: new})
                draft = replace(draft, removal_epoch=removal_epoch_for(draft, config))
                check_successor(draft, config)
                if draft not in seen:
                    seen.add(draft)
                    yield name, draft


def shown(own: Path, draft: Configuration) -> str:
    """Return what `admin sign` shows about a draft, without its digest."""
    with redirect_stdout(io.StringIO()) as output:
        show_plan(SignedConfiguration(draft), present(own), Path("next.toml"), own / "no-drafts" / "cluster.toml")
    return output.getvalue().partition(draft.digest.hex())[2]


@cache  # Reading the file for each of several hundred drafts would be slow.
def present(own: Path) -> Configuration:
    return read_draft(own / "cluster.toml").configuration


def test_no_two_drafts_look_the_same(tmp_path: Path) -> None:
    """Any change of one field changes what a signer reads, also if the draft has a harmless change too."""
    config = rich_cluster(tmp_path)
    texts: dict[str, list[str]] = {}
    for also in ({}, {"grace_us": 1}):
        for name, draft in drafts(config, **also):
            texts.setdefault(shown(tmp_path / "own", draft), []).append(name)
    misses = Counter(name for names in texts.values() for name in names[1:])
    assert not misses, f"{misses.total()} of {sum(map(len, texts.values()))} drafts look like another one: {misses}"


def test_a_draft_says_what_each_key_gains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a key can do more after a change, one line names the key, the role and the namespace."""
    config = rich_cluster(tmp_path)
    monkeypatch.setenv("COLUMNS", "500")
    misses = []
    count = 0
    for name, draft in drafts(config):
        places = [(x.name, "") for x in draft.namespaces] + [(x.namespace, x.prefix) for x in draft.rights]
        gains = [
            (holder.name, role, space)
            for holder in (*draft.writers, *(x for x in draft.nodes if not config.node_by_key(x.key)))
            for role in ("read", "write", "delete", "admin")
            for space, prefix in places
            if draft.rights_table.may(holder.key, role, space.encode(), prefix.encode())
            and not config.rights_table.may(holder.key, role, space.encode(), prefix.encode())
        ]
        count += bool(gains)
        lines = shown(tmp_path / "own", draft).splitlines() if gains else []
        for who, role, space in gains:
            if not any(re.search(rf"({who}|every writer|anyone at all).* may .*{role}.* {space}", x) for x in lines):
                misses.append((name, who, role, space))
                break
    assert not misses, f"{len(misses)} of {count} drafts do not name a gain: {misses}"


def test_a_draft_says_that_locks_move_to_another_namespace(tmp_path: Path) -> None:
    config = rich_cluster(tmp_path)
    draft = amend.add_namespace(config, NamespaceInfo("bookings", "exact"), is_first=True)
    assert "use bookings for type exact, while running ones still use locks" in shown(tmp_path / "own", draft)


def test_a_draft_says_that_a_renamed_writer_loses_its_limits(tmp_path: Path) -> None:
    own = init(tmp_path)
    config = read_draft(own / "cluster.toml").configuration
    own_change(own, "set-limits", "default", "keys_max=1000")
    renamed = tuple(replace(x, name=f"{x.name}-inc") for x in config.writers)
    draft = amend.successor_of(read_draft(own / "cluster.toml").configuration, writers=renamed)
    assert "limits of default-inc: keys_max 1000 -> none" in shown(own, draft)


def test_no_two_founding_drafts_look_the_same(tmp_path: Path) -> None:
    texts = [tuple(differences(draft, None)) for _, draft in drafts(rich_cluster(tmp_path))]
    assert len(set(texts)) == len(texts) > 200


def test_founders_see_the_generated_text_and_that_nodes_read_everything(tmp_path: Path) -> None:
    found(tmp_path, '\n[[namespaces]]\nname = "bids"\nwriters = ["alice"]\nreaders = ["alice"]\n')
    text = ok(tmp_path / "bob", "party", "sign", draft := tmp_path / "founding.toml")
    assert all(line in text for line in differences(read_draft(draft).configuration, None))
    assert re.search(r"node dave \(\w+\) may then read in .*bids", text)
    assert "namespace bids limits its readers, but is not encrypted" in text
    later = ok(tmp_path / "bob", "admin", "add-namespace", "prices")
    assert all("Each party can read all that its node stores" in each for each in (text, later))


def test_signers_of_spares_see_each_replacement_and_parties_are_warned(tmp_path: Path) -> None:
    found(tmp_path)
    spares = [f"{new_key(tmp_path, f'spare{at}.key', 'node')}@{address()}" for at in range(2)]
    text = ok(tmp_path / "alice", "admin", "sign-spares", *spares, "--key", "keys/admin-alice.key")
    for before, successors in read_plan(tmp_path / "alice/spares.json").plan.successors.items():
        assert all(line in text for after in successors.values() for line in differences(after, before))
    assert len(re.findall(r"node spare\S+ \(\w+\) may then read", text)) == 2
    assert "stop the cluster for good" in text
    assert "Warning" not in ok(init(tmp_path), "admin", "sign-spares", *spares, "--key", "keys/admin.key")
