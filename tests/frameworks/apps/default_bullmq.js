// BullMQ with default settings. See test_exactly_once.py.

const { Queue, Worker } = require("bullmq");
const { PACE, address, main, note, noteError, sleep, work } = require("./common");

const connection = address();

async function producer() {
  const queue = new Queue("jobs", { connection }).on("error", noteError);
  process.stdin.resume();
  for (let number = 0; !process.stdin.readableEnded; number++) {
    const job = `plain-${number}`;
    await queue.add(job, {}).then(() => note("filed", { job }), noteError);
    await sleep(2000 * PACE);
  }
}

function worker() {
  new Worker("jobs", async (job) => work(job.name), { connection }).on("error", noteError);
}

main({ producer, worker });
