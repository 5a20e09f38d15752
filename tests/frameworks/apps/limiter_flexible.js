// rate-limiter-flexible. No window ends during a test.

const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");
const { atEveryNode, byNode, ioredis, main, note } = require("./common");

async function clients() {
  const limiters = await byNode(
    (node) => new RateLimiterRedis({ storeClient: ioredis(node), points: 10, duration: 3600 }),
  );
  const users = await byNode(() => 0);
  await atEveryNode(async (node) => {
    const user = users[node];
    note("asked", { node, user });
    try {
      await limiters[node].consume(String(user));
      note("granted", { node, user });
    } catch (refusal) {
      if (!(refusal instanceof RateLimiterRes)) throw refusal;
      note("refused", { node, user });
      users[node]++;
    }
  });
}

main({ clients });
