// Prints how many jobs a second BullMQ adds and completes, for bench/bullmq.py. Arguments: jobs, concurrency.
import assert from "node:assert/strict";
import { Queue, Worker } from "bullmq";
import { address as connection } from "./server.js";

const [count, concurrency] = process.argv.slice(2).map(Number);
const name = `speed-${process.pid}`;
const queue = new Queue(name, { connection });
const worker = new Worker(name, async (job) => job.data.n * 2, { connection, concurrency });
await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);

let added = 0;
let completed = 0;
const began = performance.now();
const finished = new Promise((resolve, reject) => {
  worker.on("completed", () => ++completed === count && resolve());
  worker.on("error", reject);
});
async function produce() {
  while (added < count) await queue.add("double", { n: added++ });
}
await Promise.all([finished, ...Array.from({ length: concurrency }, produce)]);
console.log((count / (performance.now() - began)) * 1000);

assert.equal(await queue.getCompletedCount(), count);
await worker.close();
await queue.close();
