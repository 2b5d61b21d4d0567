"""Commands about the connection: authentication, protocol, database, name."""

import hmac
from typing import Final

from quorumcache.gateway.redis.commands.clients import set_name
from quorumcache.gateway.redis.execution.table import CommandCall, command
from quorumcache.gateway.redis.protocol import REDIS_VERSION
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.state.session import Session
from quorumcache.redis_store.errors import ErrorReply, shown, wrong_arguments

FAILURES_MAX: Final = 10
_FLAGS: Final = "fast loading stale"


@command(
    "ping", -1, f"{_FLAGS} pubsub_context in_scripts", group="connection", summary="Returns PONG, or its argument."
)
def ping(call: CommandCall) -> object:
    words = call.arguments[1:]
    if len(words) > 1:
        raise wrong_arguments("ping")
    if call.session.subscriptions and not call.session.resp3:
        return [b"pong", words[0] if words else b""]
    return words[0] if words else "PONG"


@command("echo", 2, f"{_FLAGS} in_scripts", group="connection", summary="Returns its argument.")
def echo(call: CommandCall) -> object:
    return call.arguments[1]


@command("select", 2, f"{_FLAGS} in_scripts separate", group="connection", summary="Changes the database.")
def select(call: CommandCall) -> object:
    try:
        number = integer(call.arguments[1])
    except ErrorReply:
        raise ErrorReply("ERR invalid DB index") from None
    if number not in call.session.gateway.databases:
        raise ErrorReply("ERR DB index is out of range")
    call.session.database = number
    return OK


@command(
    "quit",
    -1,
    f"{_FLAGS} no_auth no_multi pubsub_context separate",
    group="connection",
    summary="Closes the connection.",
)
def quit_(call: CommandCall) -> object:
    call.session.is_ending = True
    return OK


@command("reset", 1, f"{_FLAGS} no_auth no_multi pubsub_context", group="connection", summary="Resets the connection.")
def reset(call: CommandCall) -> object:
    session = call.session
    session.stop_listening()
    session.reset()
    session.is_authenticated = session.gateway.settings.password is None
    return "RESET"


def _authenticate(session: Session, user: bytes, password: bytes) -> None:
    expected = session.gateway.settings.password
    assert expected is not None
    # Compare the password even if the user is wrong, so that the timing reveals nothing.
    matches = hmac.compare_digest(password, expected.encode())
    if not (user == b"default" and matches):
        session.failures += 1
        session.is_ending = session.failures >= FAILURES_MAX
        raise ErrorReply("WRONGPASS invalid username-password pair or user is disabled.")
    session.is_authenticated = True


@command(
    "auth", -2, f"{_FLAGS} no_auth separate", group="connection", summary="Authenticates: AUTH [default] PASSWORD."
)
def auth(call: CommandCall) -> object:
    words = call.arguments[1:]
    if len(words) > 2:
        raise wrong_arguments("auth")
    if call.session.gateway.settings.password is None:
        if len(words) == 2 and words[0] == b"default":
            return OK  # Redis does the same for a user without a password.
        raise ErrorReply(
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    _authenticate(call.session, words[0] if len(words) == 2 else b"default", words[-1])
    return OK


@command("hello", -1, f"{_FLAGS} no_auth separate", group="connection", summary="Chooses the protocol, 2 or 3.")
def hello(call: CommandCall) -> object:
    session = call.session
    words = call.arguments[1:]
    resp3 = session.resp3
    if words:
        try:
            version = integer(words[0])
        except ErrorReply:
            raise ErrorReply("ERR Protocol version is not an integer or out of range") from None
        if version not in (2, 3):
            raise ErrorReply("NOPROTO unsupported protocol version")
        resp3 = version == 3
    name: bytes | None = None
    rest = iter(words[1:])
    for word in rest:
        option = word.upper()
        if option == b"AUTH":
            user = next(rest, None)
            password = next(rest, None)
            if user is None or password is None:
                raise ErrorReply(f"ERR Syntax error in HELLO option '{shown(word)}'")
            if session.gateway.settings.password is not None:
                _authenticate(session, user, password)
            elif user != b"default":
                raise ErrorReply("WRONGPASS invalid username-password pair or user is disabled.")
        elif option == b"SETNAME":
            name = next(rest, None)
            if name is None:
                raise ErrorReply(f"ERR Syntax error in HELLO option '{shown(word)}'")
        else:
            raise ErrorReply(f"ERR Syntax error in HELLO option '{shown(word)}'")
    if not session.is_authenticated:
        raise ErrorReply(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH "
            "<user> <pass> option can be used to authenticate the client and select the RESP protocol version at the "
            "same time"
        )
    if name is not None:
        set_name(session, name)
    session.resp3 = resp3
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION.encode(),
        b"proto": 3 if resp3 else 2,
        b"id": session.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }
