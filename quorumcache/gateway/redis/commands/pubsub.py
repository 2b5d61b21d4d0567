"""PUBLISH and SUBSCRIBE between the clients of all gateways, and subscriptions to keyspace notifications."""

import time
from collections.abc import Callable
from functools import partial

from quorumcache.errors import QuorumCacheError
from quorumcache.gateway.redis.execution.table import CommandCall, command
from quorumcache.gateway.redis.protocol.encoding import Push, Several
from quorumcache.gateway.redis.state.messaging.relay import Published, ShardPublished
from quorumcache.gateway.redis.state.session import PATTERNS_MAX, SUBSCRIPTIONS_MAX, Session
from quorumcache.redis_store.errors import ErrorReply, unknown_subcommand, wrong_arguments
from quorumcache.redis_store.globs import PATTERN_BYTES_MAX, Glob

_PUBSUB_FLAGS = "pubsub loading stale"
_subscription = partial(command, flags=f"{_PUBSUB_FLAGS} pubsub_context no_script", group="pubsub")


def _check_names(names: list[bytes]) -> None:
    if max(map(len, names)) > PATTERN_BYTES_MAX:
        raise ErrorReply(f"ERR a channel's name or a pattern has at most {PATTERN_BYTES_MAX} bytes here")


def _confirmation(call: CommandCall, name: bytes | None) -> Push:
    """Return the reply for one name. Its count has either the shard channels, or the channels and patterns.

    CLIENT REPLY may drop replies, but Redis sends this one all the same. So it goes as a message then.
    """
    session = call.session
    shards = len(call.session.shard_channels)
    is_shard = call.command.name in ("ssubscribe", "sunsubscribe")
    told = Push([call.command.name.encode(), name, shards if is_shard else session.subscriptions - shards])
    if session.reply_mode == "off" or session.is_skipped:
        session.push(told)
    return told


def _subscribe(call: CommandCall, add: Callable[[Session, bytes], None]) -> Several:
    names = call.arguments[1:]
    _check_names(names)
    if call.session.subscriptions + len(names) > SUBSCRIPTIONS_MAX:
        raise ErrorReply(f"ERR a connection may subscribe to at most {SUBSCRIPTIONS_MAX} channels and patterns")
    return _change(call, names, add)


def _unsubscribe(call: CommandCall, present: set[bytes], remove: Callable[[Session, bytes], None]) -> Several:
    names = call.arguments[1:] or sorted(present)
    return _change(call, names, remove) if names else Several([_confirmation(call, None)])


def _change(call: CommandCall, names: list[bytes], change: Callable[[Session, bytes], None]) -> Several:
    told = Several()
    for name in names:
        change(call.session, name)
        told.append(_confirmation(call, name))
    call.session.announce()
    return told


@_subscription("subscribe", -2, summary="Subscribes to channels.")
async def subscribe(call: CommandCall) -> object:
    await call.session.gateway.notifications.begin_for(call.arguments[1:])
    return _subscribe(call, call.session.gateway.channels.subscribe)


@_subscription("psubscribe", -2, summary="Subscribes to patterns.")
async def psubscribe(call: CommandCall) -> object:
    if len(call.session.patterns) + len(call.arguments) - 1 > PATTERNS_MAX:
        raise ErrorReply(f"ERR a connection may subscribe to at most {PATTERNS_MAX} patterns")
    await call.session.gateway.notifications.begin_for(call.arguments[1:])
    return _subscribe(call, call.session.gateway.channels.subscribe_pattern)


@_subscription(
    "ssubscribe", -2, flags=f"{_PUBSUB_FLAGS} pubsub_context no_script no_exec", summary="Subscribes to shard channels."
)
async def ssubscribe(call: CommandCall) -> object:
    return _subscribe(call, call.session.gateway.channels.subscribe_shard)


@_subscription("unsubscribe", -1, summary="Ends subscriptions to channels.")
async def unsubscribe(call: CommandCall) -> object:
    return _unsubscribe(call, call.session.channels, call.session.gateway.channels.unsubscribe)


@_subscription("punsubscribe", -1, summary="Ends subscriptions to patterns.")
async def punsubscribe(call: CommandCall) -> object:
    return _unsubscribe(call, call.session.patterns, call.session.gateway.channels.unsubscribe_pattern)


@_subscription("sunsubscribe", -1, summary="Ends subscriptions to shard channels.")
async def sunsubscribe(call: CommandCall) -> object:
    return _unsubscribe(call, call.session.shard_channels, call.session.gateway.channels.unsubscribe_shard)


def _news_of(call: CommandCall) -> Published:
    _check_names(call.arguments[1:2])
    return (ShardPublished if call.command.name == "spublish" else Published)(*call.arguments[1:])


@command(
    "spublish", 3, f"{_PUBSUB_FLAGS} fast in_scripts", group="pubsub", summary="Sends a message to a shard channel."
)
@command("publish", 3, f"{_PUBSUB_FLAGS} fast in_scripts", group="pubsub", summary="Sends a message to subscribers.")
async def publish(call: CommandCall) -> object:
    gateway = call.session.gateway
    news = _news_of(call)
    since_s = call.session.active_s if call.session.only_publishes else time.monotonic()
    relay = gateway.notifications.relay
    count = gateway.channels.publish(news.channel, news.message, is_shard=news.is_shard)
    others = []
    try:
        if others := await relay.others(since_s):
            relay.post(news, since_s)
            await relay.drain()
    except QuorumCacheError as error:
        if not count and not others:
            raise  # Nobody gets the message.
        raise ErrorReply(f"OUTCOMEUNKNOWN subscribers at other gateways may have missed the message: {error}") from None
    return count + sum(each.receivers(news.channel, is_shard=news.is_shard) for each in others)


def publish_after(call: CommandCall, after_commit: Callable[[Callable[[], object]], None]) -> int:
    """Run a script's PUBLISH or SPUBLISH after its commit. Return the number of receivers that the gateway knows."""
    gateway = call.session.gateway
    news = _news_of(call)
    relay = gateway.notifications.relay
    after_commit(lambda: gateway.channels.publish(news.channel, news.message, is_shard=news.is_shard))
    after_commit(lambda: relay.post(news, time.monotonic()))
    count = gateway.channels.receivers(news.channel, is_shard=news.is_shard)
    return count + sum(each.receivers(news.channel, is_shard=news.is_shard) for each in relay.directory.others.values())


@command("pubsub", -2, _PUBSUB_FLAGS, group="pubsub", summary="Lists channels, and counts their subscribers.")
async def pubsub(call: CommandCall) -> object:
    notifications = call.session.gateway.notifications
    words = call.arguments[2:]
    interests = [*await notifications.relay.others(time.monotonic()), notifications.interest()]
    subcommand = call.arguments[1].upper()
    counts = [each.shard_channels if subcommand.startswith(b"SHARD") else each.channels for each in interests]
    if subcommand in (b"CHANNELS", b"SHARDCHANNELS") and len(words) <= 1:
        glob = Glob(words[0] if words else b"*")
        return sorted({name for each in counts for name in each if glob.matches(name)})
    if subcommand in (b"NUMSUB", b"SHARDNUMSUB"):
        return [item for name in words for item in (name, sum(each.get(name, 0) for each in counts))]
    if subcommand == b"NUMPAT" and not words:
        return len({pattern for each in interests for pattern in each.patterns})
    if subcommand in (b"CHANNELS", b"SHARDCHANNELS", b"NUMPAT"):
        raise wrong_arguments(f"pubsub|{subcommand.decode()}")
    raise unknown_subcommand("pubsub", call.arguments[1])
