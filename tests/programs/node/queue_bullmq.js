// BullMQ with its default settings.
import { Queue, Worker } from "bullmq";
import { log, names, note } from "./jobs.js";
import { address as connection } from "./server.js";

if (names.length) {
  const queue = new Queue("notes", { connection });
  for (const name of names) await queue.add(name, {});
  await queue.close();
} else {
  new Worker("notes", (job) => note(job.name), { connection }).on("error", log);
}
