// ioredis with default settings. See test_exactly_once.py.

const Redis = require("ioredis");
const { SENTINELS, address, note, noteError, now, sleep } = require("./common");

async function count(name, step) {
  // An `error` event reports a failed attempt to connect, which fails no command.
  const client = new Redis(SENTINELS.length ? { sentinels: SENTINELS, name: "mymaster" } : address());
  client.on("error", () => {});
  for (let last = 0, lastAt = now(); ; await sleep(1)) {
    const number = await step(client).catch(noteError);
    if (!number) continue;
    if (number !== last + 1) note("miscounted", { name, last, number });
    if (number % 20 === 0 || now() - lastAt > 0.03) note("worked", { name, began: lastAt });
    [last, lastAt] = [number, now()];
  }
}

let pushed = 0;
count("push", (client) => client.lpush("ioredis:list", ++pushed).then(() => sleep(2)));
count("pop", async (client) => Number((await client.brpop("ioredis:list", 1))?.[1]));
count("incr", (client) => client.incr("ioredis:count"));
