// bee-queue with its default settings.
import Queue from "bee-queue";
import { log, names, note } from "./jobs.js";
import { address } from "./server.js";

const queue = new Queue("notes", { redis: address }).on("error", log);
for (const name of names) await queue.createJob({ name }).save();
if (names.length) await queue.close();
else queue.process((job) => note(job.data.name));
