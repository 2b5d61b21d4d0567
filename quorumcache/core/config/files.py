"""Converts configurations to and from documents (plain dicts) and TOML text.

This module checks names and types of fields. rules.py checks their values.
"""

import json
import re
import tomllib
from typing import Final

from quorumcache.core.config.model import (
    Configuration,
    SignedConfiguration,
    to_document,
)
from quorumcache.core.config.parts import (
    ANYONE,
    EVERY_WRITER,
    LIMIT_NAMES,
    Limits,
    NamespaceInfo,
    NodeInfo,
    RightInfo,
    WriterInfo,
)
from quorumcache.core.config.rights import RIGHT_ROLES
from quorumcache.core.config.rules import (
    ADMINS_MAX,
    NAMESPACES_MAX,
    NODES_MAX,
    RIGHTS_MAX,
    SIGNATURE_BYTES,
    US,
    WRITERS_MAX,
)
from quorumcache.errors import ConfigurationError

TEXT_CHARS_MAX = 4 << 20
# tomllib takes quadratic time for a dotted name such as a.b.c, so a hostile proof could block it for hours. Such names
# are refused. So are multi-line strings, which could hide them from this check.
_QUOTED = re.compile(r""""(?:[^"\\\n]|\\.)*"?|'[^'\n]*'?|#[^\n]*""")
_MANY_PARTS = re.compile(r"(?:\.[^.\n]*){16}")
_HEX = re.compile(r"(?:[0-9a-f]{2})*")
_MISSING: Final = object()


def from_document(document: dict[str, object]) -> Configuration:
    """Return the configuration that `document` describes. This is the inverse of `to_document`.

    Fields with a default may be left out. Raises ConfigurationError, naming the field, for unknown fields, wrong types
    and forbidden values.
    """
    top = _Table(document, "")
    config = Configuration(
        cluster_id=top.text("cluster_id"),
        epoch=top.integer("epoch", 1),
        previous=None if top.get("previous", None) is None else top.data("previous"),
        f=top.integer("f"),
        shards=top.integer("shards", 1024),
        max_skew_us=top.integer("max_skew_us", 1 * US),
        op_time_us=top.integer("op_time_us", 5 * US),
        grace_us=top.integer("grace_us", US // 5),
        valid_until_us=top.integer("valid_until_us", 0),
        oldest_epoch=top.integer("oldest_epoch", 1),
        loss_accepted_epoch=top.integer("loss_accepted_epoch", 0),
        removal_epoch=top.integer("removal_epoch", 0),
        separate_maps=None if top.get("separate_maps", None) is None else top.boolean("separate_maps", False),
        tls=top.boolean("tls", True),
        rights=tuple(_right(table) for table in top.tables("rights", RIGHTS_MAX, [])),
        admins=tuple(_hex(key, at) for key, at in top.texts("admins", ADMINS_MAX)),
        admin_names=tuple(_admin_name(table) for table in top.tables("admin_names", ADMINS_MAX, [])),
        admins_needed=top.integer("admins_needed"),
        nodes=tuple(_node(index, table) for index, table in enumerate(top.tables("nodes", NODES_MAX))),
        writers=tuple(_writer(table) for table in top.tables("writers", WRITERS_MAX, [])),
        namespaces=tuple(_namespace(table) for table in top.tables("namespaces", NAMESPACES_MAX, [])),
    )
    top.done()
    return config


def parse_toml(text: str) -> SignedConfiguration:
    """Return the configuration in TOML `text`, without verifying its signatures. Raises ConfigurationError."""
    if len(text) > TEXT_CHARS_MAX:
        raise ConfigurationError(
            f"configuration: the text has {len(text)} characters; at most {TEXT_CHARS_MAX} are allowed"
        )
    if '"""' in text or "'''" in text or _MANY_PARTS.search(_QUOTED.sub("", text)):
        raise ConfigurationError(
            "configuration: strings of several lines and dotted names of many parts are not allowed"
        )
    try:
        document = tomllib.loads(text)
    except (ValueError, RecursionError) as problem:
        # ValueError: TOMLDecodeError, and numbers with absurdly many digits. RecursionError: absurd nesting.
        what = "values are nested too deeply" if isinstance(problem, RecursionError) else problem
        raise ConfigurationError(f"configuration: not valid TOML: {what}") from None
    signatures = []
    for table in _Table({"signatures": document.pop("signatures", [])}, "").tables("signatures", ADMINS_MAX):
        signature = table.data("signature")
        if len(signature) != SIGNATURE_BYTES:
            raise table.error("signature", f"{len(signature)} bytes; exactly {SIGNATURE_BYTES}, as hex digits")
        signatures.append((table.data("admin"), signature))
        table.done()
    return SignedConfiguration(from_document(document), tuple(signatures))


HEADER = """\
# A quorumcache cluster configuration. The signatures at the end cover every value in this file (not the
# comments): after a change it has to be signed again, and a running cluster moves to it as a new epoch.
# Times ending in _us are microseconds; keys are ed25519 public keys in hex. Nothing in this file is secret.
"""

#: Proofs and backups hold the text with these comments, and count only if it is the same. So never change one.
COMMENTS = {
    "previous": "digest of the configuration that this one follows",
    "f": "faulty nodes that each group of 3f+1 withstands",
    "shards": "keys hash to this many shards, each served by one group",
    "max_skew_us": "the most by which correct nodes' clocks differ",
    "op_time_us": "an operation counts only answers received within this time",
    "grace_us": "how long to wait for more answers once a quorum has answered",
    "valid_until_us": "since 1970; 0 = no end",
    "oldest_epoch": "certificates of earlier epochs no longer count",
    "loss_accepted_epoch": "the last epoch that quorumcache admin accept-loss drafted",
    "removal_epoch": "the last epoch that removed a namespace and kept the entries of the others",
    "separate_maps": "true: Redis gateways and rights in the exact namespace do not reach maps and sets",
    "tls": "false: nothing is encrypted; for closed networks and benchmarks only",
    "admins_needed": "signatures needed: more than half of the administrators",
}


def to_toml(signed: SignedConfiguration) -> str:
    """Return the text of a configuration file. This is the inverse of `parse_toml`."""
    lines = [HEADER]
    tables: list[tuple[str, dict[str, object]]] = []
    for name, value in to_document(signed.configuration).items():
        if isinstance(value, list) and name != "admins":
            tables += [(name, item) for item in value]
        elif value is not None:
            comment = f"  # {COMMENTS[name]}" if name in COMMENTS else ""
            lines.append(f"{name} = {_toml(value)}{comment}")
    for key, signature in signed.signatures:
        tables.append(("signatures", {"admin": key.hex(), "signature": signature.hex()}))
    for name, table in tables:
        lines.append(f"\n[[{name}]]")
        lines += [f"{field} = {_toml(value)}" for field, value in table.items()]
    return "\n".join(lines) + "\n"


def _toml(value: object) -> str:
    # The values are integers, booleans and printable ASCII strings, whose JSON form is their TOML form.
    if isinstance(value, list):
        items = [_toml(item) for item in value]
        line = f"[{', '.join(items)}]"
        return line if len(line) <= 80 else "[\n" + "".join(f"    {item},\n" for item in items) + "]"
    return json.dumps(value)


def _admin_name(table: _Table) -> tuple[str, bytes]:
    pair = table.text("name"), table.data("key")
    table.done()
    return pair


def _node(index: int, table: _Table) -> NodeInfo:
    node = NodeInfo(
        index=index,
        name=table.text("name"),
        key=table.data("key"),
        address=table.text("address", ""),
        zone=table.text("zone", ""),
        weight=table.integer("weight", 1),
        team=table.integer("team", 0),
    )
    table.done()
    return node


def _writer(table: _Table) -> WriterInfo:
    writer = WriterInfo(
        name=table.text("name"),
        key=table.data("key"),
        status=table.text("status", "active"),
        limits=Limits(**{name: table.integer(name, 0) for name in LIMIT_NAMES}),
        leaves_tombstones=table.boolean("leaves_tombstones", False),
    )
    table.done()
    return writer


def _namespace(table: _Table) -> NamespaceInfo:
    namespace = NamespaceInfo(
        name=table.text("name"),
        type=table.text("type", "register"),
        mode=table.text("mode", "quorum"),
        writers=tuple(name for name, _ in table.texts("writers", WRITERS_MAX, list(EVERY_WRITER))),
        value_bytes_max=table.integer("value_bytes_max", 0),
        ttl_s_max=table.integer("ttl_s_max", 0),
        quota_bytes=table.integer("quota_bytes", 0),
        encryption=table.text("encryption", "none"),
        hide_keys=table.boolean("hide_keys", False),
        readers=tuple(name for name, _ in table.texts("readers", WRITERS_MAX, list(ANYONE))),
        ack=table.integer("ack", 1),
    )
    table.done()
    return namespace


def _right(table: _Table) -> RightInfo:
    right = RightInfo(
        writers=tuple(name for name, _ in table.texts("writers", WRITERS_MAX)),
        namespace=table.text("namespace"),
        may=tuple(role for role, _ in table.texts("may", len(RIGHT_ROLES))),
        prefix=table.text("prefix", ""),
    )
    table.done()
    return right


class _Table:
    """One table of a document. Ask for each field by name and type, then call `done` to refuse unknown fields."""

    def __init__(self, value: object, path: str) -> None:
        if not isinstance(value, dict):
            raise ConfigurationError(f"configuration, {path or 'document'}: {_kind(value)}; a table is needed")
        self._fields: dict[object, object] = value
        self._path = path
        self._asked: set[str] = set()

    def error(self, name: str, problem: str) -> ConfigurationError:
        return ConfigurationError(f"configuration, {self._at(name)}: {problem}")

    def _at(self, name: str) -> str:
        return f"{self._path}.{name}" if self._path else name

    def get(self, name: str, default: object) -> object:
        self._asked.add(name)
        value = self._fields.get(name, default)
        if value is _MISSING:
            raise self.error(name, "missing; this field is required")
        return value

    def text(self, name: str, default: object = _MISSING) -> str:
        value = self.get(name, default)
        if not isinstance(value, str):
            raise self.error(name, f"{_kind(value)}; a string is needed")
        return value

    def integer(self, name: str, default: object = _MISSING) -> int:
        value = self.get(name, default)
        if not isinstance(value, int) or isinstance(value, bool):
            raise self.error(name, f"{_kind(value)}; an integer is needed")
        if abs(value) >> 64:
            raise self.error(name, "the number is too large; at most 63 bits")
        return value

    def boolean(self, name: str, default: object = _MISSING) -> bool:
        value = self.get(name, default)
        if not isinstance(value, bool):
            raise self.error(name, f"{_kind(value)}; true or false is needed")
        return value

    def data(self, name: str) -> bytes:
        return _hex(self.text(name), self._at(name))

    def items(self, name: str, most: int, default: object = _MISSING) -> list[object]:
        value = self.get(name, default)
        if not isinstance(value, list):
            raise self.error(name, f"{_kind(value)}; a list is needed")
        if len(value) > most:
            raise self.error(name, f"{len(value)} are too many; at most {most}")
        return value

    def texts(self, name: str, most: int, default: object = _MISSING) -> list[tuple[str, str]]:
        """Return the strings of a list, each with its position for error messages."""
        found = []
        for index, item in enumerate(self.items(name, most, default)):
            if not isinstance(item, str):
                raise self.error(f"{name}[{index}]", f"{_kind(item)}; a string is needed")
            found.append((item, self._at(f"{name}[{index}]")))
        return found

    def tables(self, name: str, most: int, default: object = _MISSING) -> list[_Table]:
        items = self.items(name, most, default)
        return [_Table(item, self._at(f"{name}[{index}]")) for index, item in enumerate(items)]

    def done(self) -> None:
        unknown = sorted(str(name) for name in self._fields if name not in self._asked)
        if unknown:
            allowed = ", ".join(sorted(self._asked))
            name = unknown[0][:80]
            raise self.error(
                name if name.isprintable() else repr(name),
                f"unknown field; allowed here: {allowed}. If a later version wrote it, upgrade",
            )


def _hex(text: str, at: str) -> bytes:
    if not _HEX.fullmatch(text):
        raise ConfigurationError(f"configuration, {at}: {text[:80]!r} is not lowercase hex digits, two per byte")
    return bytes.fromhex(text)


def _kind(value: object) -> str:
    return f"a value of type {type(value).__name__}"
