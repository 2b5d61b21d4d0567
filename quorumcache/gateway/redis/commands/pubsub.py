"""PUBLISH and SUBSCRIBE between the clients of all gateways, and subscriptions to keyspace notifications."""

from __future__ import annotations

import time
from collections.abc import Callable

from quorumcache.client.redis_data.errors import Fault, unknown_subcommand, wrong_arguments
from quorumcache.client.redis_data.globs import PATTERN_BYTES_MAX, Glob
from quorumcache.errors import QuorumCacheError
from quorumcache.gateway.redis.execution.table import Call, command
from quorumcache.gateway.redis.protocol.encoding import Push, Several
from quorumcache.gateway.redis.state.messaging.relay import Published
from quorumcache.gateway.redis.state.session import PATTERNS_MAX, SUBSCRIPTIONS_MAX, Session

_PUBSUB_FLAGS = "pubsub loading stale"


def _check_names(names: list[bytes]) -> None:
    if max(map(len, names)) > PATTERN_BYTES_MAX:
        raise Fault(f"ERR a channel's name or a pattern has at most {PATTERN_BYTES_MAX} bytes here")


def _subscribe(call: Call, word: bytes, add: Callable[[Session, bytes], None]) -> Several:
    session, names = call.session, call.arguments[1:]
    _check_names(names)
    if session.subscriptions + len(names) > SUBSCRIPTIONS_MAX:
        raise Fault(f"ERR a connection may subscribe to at most {SUBSCRIPTIONS_MAX} channels and patterns")
    told = Several()
    for name in names:
        add(session, name)
        told.append(Push([word, name, session.subscriptions]))
    session.announce()
    return told


def _unsubscribe(call: Call, word: bytes, names: list[bytes], remove: Callable[[Session, bytes], None]) -> Several:
    session = call.session
    told = Several()
    for name in names:
        remove(session, name)
        told.append(Push([word, name, session.subscriptions]))
    session.announce()
    return told or Several([Push([word, None, session.subscriptions])])


@command("subscribe", -2, f"{_PUBSUB_FLAGS} pubsub_context no_multi", group="pubsub", summary="Subscribes to channels.")
async def subscribe(call: Call) -> object:
    await call.session.gateway.notifications.begin_for(call.arguments[1:])
    return _subscribe(call, b"subscribe", call.session.gateway.channels.subscribe)


@command(
    "psubscribe", -2, f"{_PUBSUB_FLAGS} pubsub_context no_multi", group="pubsub", summary="Subscribes to patterns."
)
async def psubscribe(call: Call) -> object:
    if len(call.session.patterns) + len(call.arguments) - 1 > PATTERNS_MAX:
        raise Fault(f"ERR a connection may subscribe to at most {PATTERNS_MAX} patterns")
    await call.session.gateway.notifications.begin_for(call.arguments[1:])
    return _subscribe(call, b"psubscribe", call.session.gateway.channels.subscribe_pattern)


@command(
    "unsubscribe",
    -1,
    f"{_PUBSUB_FLAGS} pubsub_context no_multi",
    group="pubsub",
    summary="Ends subscriptions to channels.",
)
async def unsubscribe(call: Call) -> object:
    names = call.arguments[1:] or sorted(call.session.channels)
    return _unsubscribe(call, b"unsubscribe", names, call.session.gateway.channels.unsubscribe)


@command(
    "punsubscribe",
    -1,
    f"{_PUBSUB_FLAGS} pubsub_context no_multi",
    group="pubsub",
    summary="Ends subscriptions to patterns.",
)
async def punsubscribe(call: Call) -> object:
    names = call.arguments[1:] or sorted(call.session.patterns)
    return _unsubscribe(call, b"punsubscribe", names, call.session.gateway.channels.unsubscribe_pattern)


@command("publish", 3, f"{_PUBSUB_FLAGS} fast", group="pubsub", summary="Sends a message to subscribers.")
async def publish(call: Call) -> object:
    gateway, news = call.session.gateway, Published(*call.arguments[1:])
    since_s = call.session.active_s if call.session.only_publishes else time.monotonic()
    relay = gateway.notifications.relay
    _check_names([news.channel])
    count = gateway.channels.publish(news.channel, news.message)
    try:
        if others := await relay.others(since_s):
            relay.post(news, since_s)
            await relay.drain()
    except QuorumCacheError as error:
        raise Fault(f"OUTCOMEUNKNOWN subscribers at other gateways may have missed the message: {error}") from None
    return count + sum(each.receivers(news.channel) for each in others)


def publish_after(call: Call, after_commit: Callable[[Callable[[], object]], None]) -> int:
    """Run a script's PUBLISH after its commit. Return the number of receivers, as far as the gateway knows them."""
    gateway, news = call.session.gateway, Published(*call.arguments[1:])
    relay = gateway.notifications.relay
    _check_names([news.channel])
    after_commit(lambda: gateway.channels.publish(news.channel, news.message))
    after_commit(lambda: relay.post(news, time.monotonic()))
    others = relay.directory.others.values()
    return gateway.channels.receivers(news.channel) + sum(each.receivers(news.channel) for each in others)


@command("pubsub", -2, _PUBSUB_FLAGS, group="pubsub", summary="Describes subscriptions: CHANNELS, NUMSUB, NUMPAT.")
async def pubsub(call: Call) -> object:
    notifications, words = call.session.gateway.notifications, call.arguments[2:]
    interests = [*await notifications.relay.others(time.monotonic()), notifications.interest()]
    subcommand = call.arguments[1].upper()
    if subcommand == b"CHANNELS" and len(words) <= 1:
        glob = Glob(words[0] if words else b"*")
        return sorted({name for each in interests for name in each.channels if glob.matches(name)})
    if subcommand == b"NUMSUB":
        return [item for name in words for item in (name, sum(each.channels.get(name, 0) for each in interests))]
    if subcommand == b"NUMPAT" and not words:
        return len({pattern for each in interests for pattern in each.patterns})
    if subcommand in (b"CHANNELS", b"NUMPAT"):
        raise wrong_arguments(f"pubsub|{subcommand.decode()}")
    raise unknown_subcommand("pubsub", call.arguments[1])
