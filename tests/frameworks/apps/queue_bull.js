// Bull, whose scripts also publish.

const Queue = require("bull");
const { LEASE, address, main, noteError, produce, retryStrategy, work } = require("./common");

// Each kill may stall the same job. By default a job fails when it stalls for the second time.
const stalls = { lockDuration: LEASE * 1000, stalledInterval: LEASE * 500, maxStalledCount: 10 };
const settings = { ...stalls, retryProcessDelay: 200, guardInterval: 1000 };
const queue = new Queue("jobs", { redis: { ...address(), retryStrategy }, settings });
queue.on("error", noteError);

main({
  producer: () => produce((name, options) => queue.add({ name }, options), (job) => job.finished()),
  worker: () => queue.process(async (job) => work(job.data.name)),
});
