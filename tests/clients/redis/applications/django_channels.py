"""Django Channels: group messages and direct messages between several server processes."""

import asyncio

from channels_redis.core import RedisChannelLayer
from common import RUN_ID, TIMEOUT, URL, expect


async def chat():
    # Each layer stands for one server process, and has its own keys.
    sender, *layers = [RedisChannelLayer(hosts=[URL]) for _ in range(21)]
    members = [(layer, await layer.new_channel()) for layer in layers]
    for layer, channel in members:
        await layer.group_add(RUN_ID, channel)
    received = asyncio.gather(*(layer.receive(channel) for layer, channel in members))
    await sender.group_send(RUN_ID, {"type": "to.all"})
    expect(await received, [{"type": "to.all"}] * len(members))

    for layer, channel in members:
        await layer.group_discard(RUN_ID, channel)
    await sender.group_send(RUN_ID, {"type": "to.empty.group"})
    for layer, channel in members:
        await sender.send(channel, {"type": "to.one", "channel": channel})
        expect(await layer.receive(channel), {"type": "to.one", "channel": channel})


def main():
    asyncio.run(asyncio.wait_for(chat(), TIMEOUT))
