// redlock. The cluster counts as one server, and each lock covers keys of several nodes.

const Redlock = require("redlock");
const { LEASE, PACE, atEveryNode, byNode, ioredis, main } = require("./common");
const { note, noteError, now, sleep } = require("./common");

async function clients() {
  const locks = await byNode((node) =>
    new Redlock([ioredis(node)], { retryCount: 0 }).on("clientError", noteError),
  );

  async function acquire(node, name, lease) {
    try {
      return await locks[node].lock(["a", "b", "c"].map((part) => `${name}:${part}`), lease * 1000);
    } catch (error) {
      if (error.name !== "LockError") throw error;
      return null;
    }
  }

  const kept = await acquire(1, "kept", 600);
  await atEveryNode(async (node) => {
    note("tried", { node, granted: Boolean(await acquire(node, "kept", 600)) });
    const asked = now();
    const lock = await acquire(node, "turns", LEASE);
    if (!lock) return;
    const entered = now();
    await sleep(PACE * 1000); // The work that the lock guards.
    note("held", { node, asked, lease: LEASE, entered, left: now() });
    await lock.unlock();
  });
  await kept.extend(600_000);
  await kept.unlock();
  note("tried after release", { granted: Boolean(await acquire(2, "kept", 600)) });
}

main({ clients });
