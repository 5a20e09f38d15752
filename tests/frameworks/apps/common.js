// Shared settings, journal and driver loops for the Node.js apps. Mirrors common.py; times are also
// in seconds.

const fs = require("node:fs");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

const PORTS = JSON.parse(process.env.APP_PORTS);
const SENTINELS = JSON.parse(process.env.APP_SENTINELS ?? "[]").map((port) => ({ host: "127.0.0.1", port }));
const NODES = [1, 2, 3];
const NODE = Number(process.env.APP_NODE);
const PACE = 0.03;
const LEASE = JSON.parse(process.env.APP_KILLS) ? 3 : 600;

const now = () => Date.now() / 1000;
const address = (node = NODE) => ({ host: process.env.APP_HOST, port: PORTS[node - 1] });
const retryStrategy = () => 100;

// The book's settings for BullMQ with Sentinel.
const bullmqConnection = {
  sentinels: SENTINELS,
  name: "mymaster",
  sentinelCommandTimeout: 500,
  failoverDetector: true,
  sentinelReconnectStrategy: () => 500,
  disconnectTimeout: 100,
  socketTimeout: 15000,
  retryStrategy,
};

function note(event, fields) {
  const line = JSON.stringify({ event, time: now(), node: NODE, ...fields });
  fs.appendFileSync(process.env.APP_JOURNAL, `${line}\n`);
}

const noteError = (error) => note("error", { text: String(error) });

// By default ioredis resends a command after a disconnect, which could apply it twice.
function ioredis(node) {
  const Redis = require("ioredis");
  const options = { ...address(node), retryStrategy, maxRetriesPerRequest: 0 };
  return new Redis(options).on("error", noteError);
}

function nodeRedis(node, options) {
  const socket = { ...address(node), reconnectStrategy: retryStrategy };
  return require("redis").createClient({ socket, ...options }).on("error", noteError).connect();
}

// Returns the result of `make(node)` for each node.
async function byNode(make) {
  const made = {};
  for (const node of NODES) made[node] = await make(node);
  return made;
}

// Runs the role given on the command line. A worker runs until it is stopped.
async function main(roles) {
  const role = process.argv[2];
  await roles[role]();
  if (role !== "worker") process.exit(0);
}

// Calls `step(node, number)` repeatedly for each node until standard input closes.
async function atEveryNode(step) {
  process.stdin.resume();
  async function client(node) {
    for (let number = 0; !process.stdin.readableEnded; number++) {
      await step(node, number).catch(noteError);
      await sleep(Math.random() * 2000 * PACE);
    }
  }
  await Promise.all(NODES.map(client));
}

// `join(node, onMessage)` subscribes on a node and returns a function that publishes there.
async function broadcast(join) {
  const onMessage = (node) => (text) => note("received", { node, ...JSON.parse(text) });
  const send = await byNode((node) => join(node, onMessage(node)));
  await atEveryNode(async (node, number) => {
    await send[node](JSON.stringify({ sender: node, number }));
    note("sent", { node, number });
    await sleep(2000 * PACE);
  });
}

// Executes the test's commands, using the options that Bull and BullMQ share.
async function produce(file, result) {
  const handles = {};
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [order, job] = line.split(" ");
    if (order === "result") {
      note("result", { job, value: await result(handles[job]) });
      continue;
    }
    const delay = job.startsWith("delayed") ? 1000 : 0;
    const due = delay ? (Date.now() + delay) / 1000 : null;
    try {
      handles[job] = await file(job, { delay, attempts: 5, backoff: 50 });
      note("filed", { job, due });
    } catch (error) {
      noteError(error);
    }
  }
}

// Runs one job.
function work(job) {
  if (job.startsWith("flaky") && !fs.existsSync(job)) {
    note("failed", { job });
    fs.mkdirSync(job);
    throw new Error("the first attempt fails");
  }
  note("ran", { job });
  return job.toUpperCase();
}

module.exports = {
  LEASE, PACE, SENTINELS, address, atEveryNode, broadcast, bullmqConnection, byNode, ioredis, main,
  nodeRedis, note, noteError, now, produce, retryStrategy, sleep, work,
};
