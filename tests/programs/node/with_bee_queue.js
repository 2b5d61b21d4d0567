// bee-queue: the producer hears the results of its jobs, also after a delay and a retry.
import assert from "node:assert/strict";
import { once } from "node:events";
import Queue from "bee-queue";
import { address } from "./server.js";

const queue = new Queue("squares", { redis: address, activateDelayedJobs: true });
await queue.ready();
const jobs = [queue.createJob({ n: 2 }), queue.createJob({ n: 3 }).retries(1), queue.createJob({ n: 4 }).delayUntil(Date.now() + 500)];
const results = jobs.map((job) => once(job, "succeeded"));
for (const job of jobs) await job.save();
queue.process(2, async (job) => {
  if (job.options.retries > 0) throw new Error("first attempt");
  return job.data.n ** 2;
});
assert.deepEqual((await Promise.all(results)).flat(), [4, 9, 16]);
assert.equal(await queue.checkStalledJobs(), 0);
assert.equal((await queue.checkHealth()).succeeded, 3);
await queue.close();
