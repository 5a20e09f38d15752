// A cluster-mode client, driven by test_cluster_mode.py.
//
//     node cluster_mode.js ioredis|node-redis PORT
//
// Each input line is a JSON array of an operation and its arguments, and gets one output line.

const readline = require("node:readline");

const host = "127.0.0.1";

async function ioredis(port) {
  const { Cluster } = require("ioredis");
  const cluster = new Cluster([{ host, port }], { slotsRefreshInterval: 1000 });
  cluster.on("error", () => {});
  await new Promise((resolve) => cluster.once("ready", resolve));
  const all = async (run) => (await Promise.all(cluster.nodes("master").map(run))).flat(2);
  return {
    set: (key, value) => cluster.set(key, value),
    get: (key) => cluster.get(key),
    dbsize: async () => (await all((node) => node.dbsize())).reduce((sum, one) => sum + one),
    keys: () => all((node) => node.keys("*")),
    scan: () => all((node) => node.scanStream().toArray()),
    flushall: () => all((node) => node.flushall()),
    randomkey: () => cluster.randomkey(),
    async echo(channel, text) {
      const subscriber = cluster.duplicate();
      const received = new Promise((resolve) => subscriber.once("message", (_, m) => resolve(m)));
      await subscriber.subscribe(channel);
      await cluster.publish(channel, text);
      return received.finally(() => subscriber.disconnect());
    },
  };
}

async function nodeRedis(port) {
  const cluster = require("redis").createCluster({
    rootNodes: [{ socket: { host, port } }],
    topologyRefreshOnReconnectionAttemptStrategy: 500,
  });
  await cluster.on("error", () => {}).connect();
  return {
    set: (key, value) => cluster.set(key, value),
    get: (key) => cluster.get(key),
    dbsize: () => cluster.dbSize(),
    keys: () => cluster.keys("*"),
    async scan() {
      const keys = [];
      for await (const page of cluster.scanIterator()) keys.push(...page);
      return keys;
    },
    flushall: () => cluster.flushAll(),
    randomkey: () => cluster.randomKey(),
    async echo(channel, text) {
      let deliver;
      const received = new Promise((resolve) => (deliver = resolve));
      await cluster.sSubscribe(channel, deliver);
      await cluster.sPublish(channel, text);
      return received.finally(() => cluster.sUnsubscribe(channel));
    },
  };
}

async function main() {
  const [library, port] = process.argv.slice(2);
  const client = await { ioredis, "node-redis": nodeRedis }[library](Number(port));
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [operation, ...args] = JSON.parse(line);
    const answer = await client[operation](...args).then(
      (result) => ({ result }),
      (error) => ({ error: String(error) }),
    );
    console.log(JSON.stringify(answer));
  }
  process.exit(0);
}

main();
