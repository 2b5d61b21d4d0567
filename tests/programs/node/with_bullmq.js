// BullMQ: jobs with results, priorities, a delay, a retry, a flow and a scheduler.
import assert from "node:assert/strict";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import { address as connection, until } from "./server.js";

const queue = new Queue("sums", { connection });
const events = new QueueEvents("sums", { connection, lastEventId: "0" });
const flows = new FlowProducer({ connection });
const jobs = await queue.addBulk(Array.from({ length: 30 }, (_, n) => ({ name: "double", data: { n }, opts: { priority: n % 3 } })));
let ticks = 0;

async function work(job) {
  if (job.name === "tick") return ++ticks;
  if (job.name === "total") return Object.values(await job.getChildrenValues()).reduce((a, b) => a + b);
  if (job.name === "flaky" && job.attemptsMade === 0) throw new Error("first attempt");
  await job.updateProgress(50);
  return job.data.n * 2;
}

const worker = new Worker("sums", work, { connection, concurrency: 4 });
worker.on("error", (error) => {
  console.error(error);
  process.exit(1);
});
jobs.push(await queue.add("double", { n: 30 }, { delay: 500 }));
jobs.push(await queue.add("flaky", { n: 31 }, { attempts: 2, backoff: 200 }));
for (const [n, job] of jobs.entries()) assert.equal(await job.waitUntilFinished(events), n * 2);

const children = [1, 2, 3].map((n) => ({ name: "double", queueName: "sums", data: { n } }));
const flow = await flows.add({ name: "total", queueName: "sums", children });
assert.equal(await flow.job.waitUntilFinished(events), 12);
assert.deepEqual(await queue.getJobCounts("completed", "failed"), { completed: 36, failed: 0 });
assert.equal((await queue.getWorkers()).length, 1);

await queue.upsertJobScheduler("clock", { every: 300 }, { name: "tick" });
await until(() => ticks >= 2);
await worker.close();
await queue.obliterate({ force: true });
assert.equal(await queue.getCompletedCount(), 0);
await Promise.all([events.close(), flows.close(), queue.close()]);
