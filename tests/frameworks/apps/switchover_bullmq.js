// BullMQ under load, with the book's settings. Each job has a number, so that the test can count them.

const { Queue, Worker } = require("bullmq");
const { bullmqConnection: connection, main, note, noteError, now, sleep } = require("./common");

async function producer() {
  const queue = new Queue("numbered", { connection }).on("error", noteError);
  let next = 0;
  async function loop() {
    for (;;) {
      const [job, began] = [next++, now()];
      await queue.add("job", { job }).then(() => note("worked", { job, began }), noteError);
      await sleep(50);
    }
  }
  await Promise.all([loop(), loop(), loop(), loop()]);
}

function worker() {
  const options = { connection, runRetryDelay: 200, concurrency: 8 };
  new Worker("numbered", async ({ data }) => note("ran", data), options).on("error", noteError);
}

main({ producer, worker });
