// The BullMQ client of `bench/run programs`: bullmq_backlog.js PORT drain|clean|trim JOBS
//
// Each line of standard input starts the next of three steps, whose end the program reports: it builds a
// backlog ("filled"), removes it in one call ("removed"), and checks that it has gone ("checked").

const assert = require("node:assert");
const readline = require("node:readline");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const KEPT = 100;
const [port, operation, jobs] = process.argv.slice(2).map((arg) => Number(arg) || arg);
const connection = { host: "127.0.0.1", port };
const [queue, client] = [new Queue("backlog", { connection }), new Redis(connection)];

// Processing the jobs would take minutes, so this copies the hash of a real job instead.
const COPY_JOBS = `
  local fields = redis.call('HGETALL', ARGV[1] .. 1)
  for id = tonumber(ARGV[2]), tonumber(ARGV[3]) do
    redis.call('HSET', ARGV[1] .. id, unpack(fields))
    if ARGV[4] == 'drain' then redis.call('LPUSH', KEYS[1], id) else redis.call('ZADD', KEYS[1], id, id) end
  end
  redis.call('SET', ARGV[1] .. 'id', ARGV[3])`;

async function processOne(options) {
  await queue.add("job", { user: 17 }, options);
  const worker = new Worker("backlog", async () => {}, { connection });
  await new Promise((resolve, reject) => worker.on("completed", resolve).on("failed", (_, error) => reject(error)).on("error", reject));
  await worker.close();
}

async function fill() {
  await client.flushall();
  await (operation === "drain" ? queue.add("job", { user: 17 }) : processOne({}));
  const list = queue.toKey(operation === "drain" ? "wait" : "completed");
  for (let first = 2; first <= jobs; first += 500) {
    await client.eval(COPY_JOBS, 1, list, queue.toKey(""), first, Math.min(first + 499, jobs), operation);
  }
}

const remove = {
  drain: () => queue.drain(),
  clean: () => queue.clean(0, 0, "completed"),
  trim: () => processOne({ removeOnComplete: { count: KEPT } }),
};

async function check() {
  const counts = await queue.getJobCounts("wait", "completed", "failed");
  assert.deepEqual(counts, { wait: 0, completed: operation === "trim" ? KEPT : 0, failed: 0 });
  assert(await client.dbsize() < 2 * KEPT);
  await queue.close();
}

async function main() {
  const steps = [[fill, "filled"], [remove[operation], "removed"], [check, "checked"]];
  for await (const _ of readline.createInterface({ input: process.stdin })) {
    const [step, report] = steps.shift();
    await step();
    console.log(report);
    if (!steps.length) process.exit();
  }
}

main();
