"""channels-redis: one layer per node, each with one channel in a shared group."""

import asyncio

from channels_redis.core import RedisChannelLayer
from common import LEASE, PACE, PORTS, at_every_node, note, noting_errors, url

# The capacity covers all messages sent while a listener's node is down.
layers = {node: RedisChannelLayer([url(node)], capacity=10_000, expiry=600) for node in PORTS}
# The send time of each listener's latest message. Listeners that get errors are excluded.
reached = {}


async def listen(node, channel):
    while True:
        with noting_errors():
            while True:
                message = await layers[node].receive(channel)
                reached[node] = max(message["sent"], reached.get(node, 0))
                note("received", node, **message)
        reached.pop(node, None)
        await asyncio.sleep(PACE)


async def clients():
    loop, listeners = asyncio.get_running_loop(), []
    for node, layer in layers.items():
        channel = await layer.new_channel()
        await layer.group_add("lobby", channel)
        listeners.append(loop.create_task(listen(node, channel)))

    async def send(node, number):
        sent = loop.time()
        await layers[node].group_send("lobby", {"sender": node, "number": number, "sent": sent})
        note("sent", node, number=number)
        # Receiving is slower than sending, so senders wait. The wait is bounded because a kill may
        # lose the message.
        await asyncio.sleep(5 * PACE)
        while min(reached.values(), default=sent) < sent and loop.time() < sent + LEASE:
            await asyncio.sleep(PACE)

    def step(node, number):
        asyncio.run_coroutine_threadsafe(send(node, number), loop).result()

    await asyncio.to_thread(at_every_node, step)


asyncio.run(clients())
