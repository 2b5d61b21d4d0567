"""Says in a few words what a message holds: its keys, values and result codes."""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import (
    ABSENT_DIGEST,
    HASH_BYTES,
    SALT_BYTES,
    Malformed,
    digest_of,
    header_is_delete,
    header_slot,
    parse_header,
    slot_parts,
)

_TEXT_BYTES_MAX: Final = 60
_ITEMS_SHOWN_MAX: Final = 4
_REMEMBERED_MAX: Final = 100_000


def key_text(slot: bytes) -> str:
    """Return a slot's key, and its field if it has one."""
    try:
        _, key, field = slot_parts(slot)
    except Malformed:
        return "a malformed key"
    return _text(key) + (f"[{_text(field)}]" if field else "")


def value_text(value: bytes) -> str:
    """Return the start of a value in quotes."""
    return f"“{_text(value)}”"


def _text(raw: bytes) -> str:
    text = raw[:_TEXT_BYTES_MAX].decode(errors="backslashreplace")
    shown = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return shown + "…" * (len(raw) > _TEXT_BYTES_MAX)


def _listed(texts: Iterable[str]) -> str:
    first = list(islice(texts, _ITEMS_SHOWN_MAX + 1))
    return ", ".join(first[:_ITEMS_SHOWN_MAX] + ["…"] * (len(first) > _ITEMS_SHOWN_MAX))


def _codes(codes: Iterable[int], names: Mapping[int, str]) -> str:
    return _listed(names.get(code, f"code {code}") for code in codes)


def _key_of(header: bytes) -> str:
    try:
        return key_text(header_slot(header))
    except Malformed:
        return "a malformed header"


def _value_of(header: bytes, salted: bytes) -> str:
    try:
        parse_header(header)
    except Malformed:
        return "a malformed entry"
    return "deleted" if header_is_delete(header) else value_text(salted[SALT_BYTES:])


def _written(message: m.Request | m.Reply) -> list[tuple[bytes, bytes]]:
    """Return the headers that a message carries together with their salted values."""
    match message:
        case m.Commit() | m.Forward() | m.GetReply():
            return [(item.header, item.salted) for bundle in message.bundles for item in bundle.items]
        case m.Vote() | m.Lock():
            return [(message.header, message.salted)]
        case m.Put() | m.LockAll():
            return list(zip(message.headers, message.salted, strict=False))
    return []


class Contents:
    """Describes messages. Most answers to a read have only a digest, so it remembers the value of each digest."""

    def __init__(self) -> None:
        self._values: dict[bytes, str] = {}

    def learn(self, message: m.Request | m.Reply) -> None:
        """Remember the values that a message writes."""
        for header, salted in _written(message) if isinstance(message, m.Request) else ():
            self._values.setdefault(digest_of(header), _value_of(header, salted))
            if len(self._values) > _REMEMBERED_MAX:
                del self._values[next(iter(self._values))]

    def of(self, message: m.Request | m.Reply) -> str:
        """Return the gist of a message, or an empty string. A Byzantine process may have sent any bytes."""
        if written := _written(message):
            return _listed(f"{_key_of(header)} = {_value_of(header, salted)}" for header, salted in written)
        match message:
            case m.Prepare() | m.VoteAll():
                return _listed(map(_key_of, message.headers))
            case m.Read() | m.ReadFull() | m.Get() | m.CommitAll():
                return _listed(map(key_text, message.slots))
            case m.PrepareReply():
                refusals = _codes((refusal.code for refusal in message.refusals), m.REFUSALS)
                return _listed(filter(None, ("promised" * any(message.bitmap), refusals)))
            case m.CommitReply():
                return _codes(message.codes, dict(enumerate(m.COMMIT_CODES)))
            case m.BallotsReply() | m.PutReply() | m.ForwardReply():
                return _codes(message.codes, m.BALLOT_CODES)
            case m.BallotReply():
                return _codes([message.code], m.BALLOT_CODES)
            case m.Reject():
                return _codes([message.code], m.REJECTIONS)
            case m.ReadReply():
                return self._of_read(message)
            case m.ReadFullReply():
                entries = (answer.entry for answer in message.answers)
                return _listed("no value" if each is None else _value_of(each.header, each.salted) for each in entries)
        return ""

    def _of_read(self, reply: m.ReadReply) -> str:
        pairs = zip(reply.values[::2], reply.values[1::2], strict=False)
        sent = {digest_of(header): _value_of(header, salted) for header, salted in pairs if header}

        def named(digest: bytes) -> str:
            if digest == ABSENT_DIGEST:
                return "no value"
            if digest in self._values and digest not in sent:
                return f"digest of {self._values[digest]}"
            return sent.get(digest, f"digest {digest[:3].hex()}")

        return _listed(named(reply.digests[at : at + HASH_BYTES]) for at in range(0, len(reply.digests), HASH_BYTES))
