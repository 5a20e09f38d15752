// BullMQ, whose scripts compute key names at run time.

const assert = require("node:assert");
const fs = require("node:fs");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const { LEASE, address, main, note, noteError, produce, retryStrategy, sleep, work } = require("./common");

const connection = { ...address(), db: Number(process.env.APP_DB ?? 0), retryStrategy };

async function producer() {
  const queue = new Queue("jobs", { connection }).on("error", noteError);
  const flows = new FlowProducer({ connection }).on("error", noteError);
  const events = new QueueEvents("jobs", { connection }).on("error", noteError);

  async function file(name, opts) {
    if (name.startsWith("repeated")) return queue.upsertJobScheduler(name, { every: 500 }, { name });
    if (!name.startsWith("joined")) return queue.add(name, {}, opts);
    const part = (number) => ({ name: "square", queueName: "jobs", data: { number }, opts });
    return (await flows.add({ name, queueName: "jobs", opts, children: [1, 2, 3].map(part) })).job;
  }

  await produce(file, (job) => job.waitUntilFinished(events));
}

async function run(job) {
  if (job.name === "square") return job.data.number ** 2;
  if (job.name.startsWith("joined")) {
    assert.deepEqual(Object.values(await job.getChildrenValues()).sort(), [1, 4, 9]);
  }
  // A "hold" job occupies its worker until the test creates a file with the job's name.
  if (job.name.startsWith("hold")) {
    note("held", { job: job.name });
    while (!fs.existsSync(job.name)) await sleep(50);
  }
  return work(job.name);
}

// Prepares a restored queue for draining, as docs/operating/recovery.md does.
async function unschedule() {
  const queue = new Queue("jobs", { connection });
  for (const { key } of await queue.getJobSchedulers()) await queue.removeJobScheduler(key);
}

function worker() {
  // Each kill may stall the same job. By default a job fails when it stalls for the second time.
  const stalls = { lockDuration: LEASE * 1000, stalledInterval: 1000, maxStalledCount: 10 };
  const waits = { runRetryDelay: 200, drainDelay: 1 };
  const jobs = new Worker("jobs", run, { connection, ...stalls, ...waits }).on("error", noteError);
  // A graceful shutdown finishes the current job, so that it does not run again elsewhere.
  process.on("SIGTERM", () => jobs.close().then(() => process.exit(0)));
}

main({ producer, unschedule, worker });
