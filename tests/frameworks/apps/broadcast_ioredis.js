// Pub/sub with ioredis, which resubscribes automatically when it reconnects.

const { broadcast, ioredis, main } = require("./common");

async function join(node, onMessage) {
  const [publisher, subscriber] = [ioredis(node), ioredis(node)];
  await subscriber.on("message", (_channel, text) => onMessage(text)).subscribe("news");
  return (text) => publisher.publish("news", text);
}

main({ clients: () => broadcast(join) });
