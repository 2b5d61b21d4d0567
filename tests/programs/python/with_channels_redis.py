"""channels_redis: both layers deliver to a channel and to a group."""

import asyncio
import os

from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer


async def main(kind):
    layer = kind(hosts=[os.environ["PROGRAM_URL"]])
    channels = [await layer.new_channel(), await layer.new_channel()]
    for channel in channels:
        await layer.group_add("room", channel)
    await layer.send(channels[0], {"type": "whisper"})
    assert await layer.receive(channels[0]) == {"type": "whisper"}
    await layer.group_send("room", {"type": "chat"})
    assert [await layer.receive(channel) for channel in channels] == [{"type": "chat"}] * 2
    await layer.flush()


asyncio.run(main(RedisChannelLayer))
asyncio.run(main(RedisPubSubChannelLayer))
