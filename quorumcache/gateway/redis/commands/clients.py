"""CLIENT describes, configures and closes the connections of one gateway, and tracks keys for their caches."""

import time
from functools import partial
from itertools import pairwise
from typing import Any, Final

from quorumcache.core.model import KEY_BYTES_MAX
from quorumcache.gateway.redis.execution.table import CommandCall, command
from quorumcache.gateway.redis.protocol.encoding import OK, Push
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.parsing import ARGUMENTS_MAX
from quorumcache.gateway.redis.state.messaging.tracking import Tracker
from quorumcache.gateway.redis.state.session import PATTERNS_MAX, Session
from quorumcache.redis_store.errors import SYNTAX, ErrorReply, shown, unknown_subcommand, wrong_arguments

#: Subcommand -> the least and the most arguments.
_SUBCOMMANDS: Final = {
    **dict.fromkeys(("ID", "GETNAME", "INFO", "GETREDIR", "TRACKINGINFO", "HELP"), (0, 0)),
    **dict.fromkeys(("SETNAME", "NO-EVICT", "NO-TOUCH", "REPLY", "CACHING"), (1, 1)),
    "SETINFO": (2, 2),
    "UNBLOCK": (1, 2),
    "KILL": (1, 32),
    "LIST": (0, ARGUMENTS_MAX),
    "TRACKING": (1, ARGUMENTS_MAX),
}

_MODES: Final = frozenset(("bcast", "optin", "optout"))


def set_name(session: Session, name: bytes) -> None:
    """Name a connection. Raises ErrorReply."""
    if not all(33 <= byte <= 126 for byte in name):
        raise ErrorReply("ERR Client names cannot contain spaces, newlines or special characters.")
    session.name = name[:256]


def _fields(session: Session) -> dict[str, Any]:
    now_s = time.monotonic()
    flags = {
        "O": session.is_monitor,
        "P": session.subscriptions,
        "x": session.queue is not None,
        "b": session.unblock,
        "t": session.tracker,
    }
    return {
        "id": session.id,
        "addr": session.address,
        "laddr": f"{session.gateway.settings.host}:{session.gateway.port}",
        "name": session.name.decode(),
        "age": int(now_s - session.began_s),
        "idle": int(now_s - session.active_s),
        "flags": "".join(letter for letter, is_set in flags.items() if is_set) or "N",
        "db": session.database,
        "sub": len(session.channels),
        "psub": len(session.patterns),
        "ssub": len(session.shard_channels),
        "multi": len(session.queue) if session.queue is not None else -1,
        "cmd": session.last_command or "NULL",
        "user": "default",
        "resp": 3 if session.resp3 else 2,
        "lib-name": session.library[0],
        "lib-ver": session.library[1],
    }


def _line(session: Session) -> str:
    return " ".join(f"{name}={value}" for name, value in _fields(session).items())


@command(
    "client", -2, "loading stale separate", group="connection", summary="Describes, configures and closes connections."
)
async def client(call: CommandCall) -> object:
    session = call.session
    subcommand = call.arguments[1].upper().decode("ascii", "replace")
    words = call.arguments[2:]
    least, most = _SUBCOMMANDS.get(subcommand, (0, ARGUMENTS_MAX))
    if not least <= len(words) <= most:
        raise wrong_arguments(f"client|{subcommand}")
    match subcommand:
        case "ID":
            return session.id
        case "GETNAME":
            return session.name or None
        case "SETNAME":
            set_name(session, words[0])
            return OK
        case "SETINFO":
            return _set_info(session, words[0], words[1])
        case "INFO":
            return f"{_line(session)}\n".encode()
        case "LIST":
            lines = [_line(each) for each in _listed(session, words)]
            return "".join(f"{line}\n" for line in lines).encode()
        case "NO-EVICT" | "NO-TOUCH":
            if words[0].upper() not in (b"ON", b"OFF"):
                raise ErrorReply(SYNTAX)
            return OK
        case "KILL":
            return _kill(session, words)
        case "UNBLOCK":
            return _unblock(session, words)
        case "REPLY":
            mode = shown(words[0]).lower()
            if mode not in ("on", "off", "skip"):
                raise ErrorReply(SYNTAX)
            if (session.reply_mode, mode) != ("off", "skip"):
                session.reply_mode = mode
            return OK
        case "TRACKING":
            return await _switch_tracking(session, words)
        case "CACHING":
            return _caching(session, words[0])
        case "TRACKINGINFO":
            return _tracking_info(session)
        case "GETREDIR":
            return _tracking_info(session)[b"redirect"]
        case "HELP":
            return [f"CLIENT {name}" for name in sorted(_SUBCOMMANDS)]
    raise unknown_subcommand("client", call.arguments[1])


def _set_info(session: Session, name: bytes, value: bytes) -> object:
    attribute = name.lower()
    if attribute not in (b"lib-name", b"lib-ver"):
        raise ErrorReply(f"ERR Unrecognized option '{shown(name)}'")
    if len(value) > 256 or not all(33 <= byte <= 126 for byte in value):
        raise ErrorReply(f"ERR {shown(attribute)} cannot contain spaces, newlines or special characters.")
    library, version = session.library
    session.library = (value.decode(), version) if attribute == b"lib-name" else (library, value.decode())
    return OK


def _listed(session: Session, words: list[bytes]) -> list[Session]:
    sessions = session.gateway.sessions
    if len(words) > 1 and words[0].upper() == b"ID":
        return [sessions[number] for number in dict.fromkeys(map(integer, words[1:])) if number in sessions]
    if words and (len(words) != 2 or words[0].upper() != b"TYPE"):
        raise ErrorReply(SYNTAX)
    return [each for each in sessions.values() if not words or _matches(each, "TYPE", words[1])]


def _unblock(session: Session, words: list[bytes]) -> int:
    reason = words[1].upper() if words[1:] else b"TIMEOUT"
    if reason not in (b"TIMEOUT", b"ERROR"):
        raise ErrorReply("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    other = session.gateway.sessions.get(integer(words[0]))
    if other is None or other.unblock is None:
        return 0
    other.unblock(ErrorReply("UNBLOCKED client unblocked via CLIENT UNBLOCK") if reason == b"ERROR" else None)
    return 1


def _kill(session: Session, words: list[bytes]) -> object:
    if len(words) == 1:
        if not _kill(session, [b"ADDR", words[0], b"SKIPME", b"no"]):
            raise ErrorReply("ERR No such client")
        return OK
    filters = {shown(name).upper(): value for name, value in zip(words[::2], words[1::2], strict=False)}
    skips = filters.pop("SKIPME", b"yes").lower()
    if len(words) % 2 or skips not in (b"yes", b"no"):
        raise ErrorReply(SYNTAX)
    found = set(session.gateway.sessions.values())
    for name, value in filters.items():
        found &= {each for each in session.gateway.sessions.values() if _matches(each, name, value)}
    if skips == b"yes":
        found.discard(session)
    for each in found:
        each.is_ending = True
        if each is not session:
            each.link.abort()
    return len(found)


def _matches(session: Session, name: str, value: bytes) -> bool:
    """Return whether a session passes one filter of CLIENT KILL or LIST. Raises ErrorReply for an invalid filter."""
    match name:
        case "ID":
            return session.id == integer(value)
        case "ADDR" | "LADDR":
            return bool(_fields(session)[name.lower()] == shown(value))
        case "MAXAGE":
            return time.monotonic() - session.began_s >= integer(value)
        case "USER":
            if value != b"default":
                raise ErrorReply(f"ERR No such user '{shown(value)}'")
            return True
        case "TYPE":
            if value.lower() not in (b"normal", b"pubsub", b"master", b"replica", b"slave"):
                raise ErrorReply(f"ERR Unknown client type '{shown(value)}'")
            return value.lower() == (b"pubsub" if session.subscriptions else b"normal")
    raise ErrorReply(SYNTAX)


async def _switch_tracking(session: Session, words: list[bytes]) -> object:
    """Run CLIENT TRACKING with these arguments."""
    notifications = session.gateway.notifications
    if words[0].lower() == b"on":
        tracker = _tracker_of(session, words[1:])
        await notifications.begin()
        notifications.tracking.begin(session.id, tracker)
    elif words[0].lower() == b"off":
        notifications.tracking.end(session.id)
    else:
        raise ErrorReply(SYNTAX)
    return OK


def _caching(session: Session, word: bytes) -> object:
    """Run CLIENT CACHING YES or NO."""
    mode = {b"yes": "optin", b"no": "optout"}.get(word.lower())
    if mode is None:
        raise ErrorReply(SYNTAX)
    if session.tracker is None or mode not in session.tracker.flags:
        raise ErrorReply(
            f"ERR CLIENT CACHING {shown(word).upper()} is only valid when tracking is enabled in {mode.upper()} mode."
        )
    session.tracker.has_exception = True
    return OK


def _tracking_info(session: Session) -> dict[bytes, object]:
    """Return the reply to CLIENT TRACKINGINFO."""
    tracker = session.tracker
    if tracker is None:
        return {b"flags": {b"off"}, b"redirect": -1, b"prefixes": []}
    flags = {flag.encode() for flag in ("on", *tracker.flags)}
    return {b"flags": flags, b"redirect": tracker.redirect, b"prefixes": tracker.prefixes}


def _tracker_of(session: Session, options: list[bytes]) -> Tracker:
    before = session.tracker
    rest = iter(options)
    flags = set()
    prefixes = set(before.prefixes if before else ())
    redirect = 0
    for word in rest:
        option = shown(word).lower()
        if option in _MODES or option == "noloop":
            flags.add(option)
        elif option not in ("prefix", "redirect") or (value := next(rest, None)) is None:
            raise ErrorReply(SYNTAX)
        elif option == "prefix":
            prefixes.add(value)
        elif (redirect := integer(value)) not in session.gateway.sessions:
            raise ErrorReply("ERR The client ID you want redirect to does not exist")
    if len(flags & _MODES) > 1:
        raise ErrorReply("ERR You can use only one of BCAST, OPTIN and OPTOUT")
    if before is not None and before.flags & _MODES != flags & _MODES:
        raise ErrorReply("ERR You can't switch the mode before disabling tracking for this client")
    if prefixes and "bcast" not in flags:
        raise ErrorReply("ERR PREFIX option requires BCAST mode to be enabled")
    if len(prefixes) > PATTERNS_MAX or any(len(prefix) > KEY_BYTES_MAX for prefix in prefixes):
        raise ErrorReply(f"ERR a connection may track at most {PATTERNS_MAX} prefixes of {KEY_BYTES_MAX} bytes")
    if any(longer.startswith(shorter) for shorter, longer in pairwise(sorted(prefixes))):
        raise ErrorReply("ERR Prefixes for a single client must not overlap.")
    if "bcast" in flags and not prefixes:
        prefixes.add(b"")
    return Tracker(partial(_send, session, redirect), frozenset(flags), tuple(sorted(prefixes)), redirect)


def _send(session: Session, redirect: int, keys: list[bytes] | None) -> None:
    target = session.gateway.sessions.get(redirect or session.id)
    if target is None:
        if session.resp3:
            session.push(Push([b"tracking-redir-broken", redirect]))
    elif target.resp3:
        target.push(Push([b"invalidate", keys]))
    elif target.subscriptions:
        target.push(Push([b"message", b"__redis__:invalidate", keys]))
