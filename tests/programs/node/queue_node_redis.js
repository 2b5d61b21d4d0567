// A list as a queue. node-redis repeats no command after an error reply, so the worker does.
import { createClient } from "redis";
import { log, names, note } from "./jobs.js";
import { url } from "./server.js";

const client = await createClient({ url }).connect();
for (const name of names) await client.lPush("notes", name);
while (!names.length) {
  try {
    const job = await client.brPop("notes", 1);
    if (job) await note(job.element);
  } catch (error) {
    if (!error.message.startsWith("LOADING")) throw error;
    log(error);
  }
}
await client.close();
