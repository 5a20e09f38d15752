// The BullMQ client of `bench/run leader`: bullmq_loop.js redis|postgres PORT[/TABLE]...
//
// Each port gets a worker and a producer of one queue, with the default key names. They share this process,
// so that the framework takes at most one core. The program reads a duration in seconds from standard input
// and adds jobs for that long. When all jobs have completed, it prints their number.

const readline = require("node:readline");
const bullmq = require("bullmq");

const IN_FLIGHT_PER_WORKER = 20;
const [backend, ...ports] = process.argv.slice(2);
const login = backend === "postgres" ? { user: "postgres", migrate: true } : {};
if (backend === "postgres") bullmq.setDefaultBackendFactory(bullmq.createPostgresBackend);

async function main() {
  const queues = [];
  let round;

  function add() {
    queues[round.added++ % queues.length].add("nothing", {}, { removeOnComplete: true });
  }

  function onCompleted() {
    if (Date.now() < round.end) add();
    if (++round.done === round.added) round.finish(round.done);
  }

  for (const [port, db] of ports.map((target) => target.split("/").map(Number))) {
    const connection = { host: "127.0.0.1", port, db, ...login };
    queues.push(new bullmq.Queue("jobs", { connection }));
    await queues.at(-1).waitUntilReady();
    const options = { connection, concurrency: IN_FLIGHT_PER_WORKER };
    new bullmq.Worker("jobs", async () => {}, options).on("completed", onCompleted);
  }
  for await (const seconds of readline.createInterface({ input: process.stdin })) {
    const done = await new Promise((finish) => {
      round = { added: 0, done: 0, end: Date.now() + seconds * 1000, finish };
      while (round.added < IN_FLIGHT_PER_WORKER * ports.length) add();
    });
    process.stdout.write(`${done}\n`);
  }
}

main();
