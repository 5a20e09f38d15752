// BullMQ and ioredis, configured with the Sentinel addresses.

const { Queue, QueueEvents, Worker } = require("bullmq");
const { bullmqConnection: connection, main, note, noteError, now, sleep } = require("./common");

async function producer() {
  const queue = new Queue("jobs", { connection }).on("error", noteError);
  const events = new QueueEvents("jobs", { connection }).on("error", noteError);
  async function step(began) {
    const job = await queue.add("job", {}, { lifo: true });
    await job.waitUntilFinished(events);
    note("worked", { began });
  }
  // A failure can stall a job, so the next one is enqueued after at most a second.
  for (;;) {
    await sleep(100);
    await Promise.race([step(now()).catch(noteError), sleep(1000)]);
  }
}

function worker() {
  new Worker("jobs", async () => "done", { connection, runRetryDelay: 200 }).on("error", noteError);
}

main({ producer, worker });
