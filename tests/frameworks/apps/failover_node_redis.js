// node-redis, configured with the Sentinel addresses.

const { createSentinel } = require("redis");
const { SENTINELS, main, note, noteError, now, sleep } = require("./common");

async function producer() {
  const client = createSentinel({
    name: "mymaster",
    sentinelRootNodes: SENTINELS,
    sentinelClientOptions: { pingInterval: 200, socket: { connectTimeout: 500, socketTimeout: 2000 } },
  });
  await client.on("error", noteError).connect();
  for (;;) {
    await sleep(100);
    const began = now();
    await client.incr("node-redis").then(() => note("worked", { began }), noteError);
  }
}

main({ producer });
