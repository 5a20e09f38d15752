// Pub/sub with node-redis, using a pattern subscription.

const { broadcast, main, nodeRedis } = require("./common");

async function join(node, onMessage) {
  const [publisher, subscriber] = [await nodeRedis(node), await nodeRedis(node)];
  await subscriber.pSubscribe("weather.*", onMessage);
  return (text) => publisher.publish(`weather.${node}`, text);
}

main({ clients: () => broadcast(join) });
