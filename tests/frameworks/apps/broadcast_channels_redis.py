"""channels-redis: a layer at each node, and a channel of each in one group."""

import asyncio

from channels_redis.core import RedisChannelLayer
from common import LEASE, PACE, PORTS, at_every_node, note, noting_errors, url

# There is room for all that is sent while a listener's node is dead.
layers = {node: RedisChannelLayer([url(node)], capacity=10_000, expiry=600) for node in PORTS}
# When the message was sent that each listener heard last. A listener that gets errors is left out.
reached = {}


async def listen(node, channel):
    while True:
        with noting_errors():
            while True:
                message = await layers[node].receive(channel)
                reached[node] = max(message["sent"], reached.get(node, 0))
                note("heard", node, **message)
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
        # Listening is slower than sending, so senders wait. But a kill may have taken the message.
        await asyncio.sleep(5 * PACE)
        while min(reached.values(), default=sent) < sent and loop.time() < sent + LEASE:
            await asyncio.sleep(PACE)

    def step(node, number):
        asyncio.run_coroutine_threadsafe(send(node, number), loop).result()

    await asyncio.to_thread(at_every_node, step)


asyncio.run(clients())
