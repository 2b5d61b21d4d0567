// BullMQ with its default settings. With an argument, it adds jobs without end, and notes the confirmed ones.
import { appendFile } from "node:fs/promises";
import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import { log, names, note } from "./jobs.js";
import { address as connection } from "./server.js";

if (names.length) {
  const queue = new Queue("stream", { connection }).on("error", log);
  for (let number = 0; ; number++) {
    await queue.add(String(number), {}).then(() => appendFile("added", `${number}\n`), log);
    await setTimeout(20);
  }
} else {
  new Worker("stream", (job) => note(job.name), { connection, concurrency: 4 }).on("error", log);
}
