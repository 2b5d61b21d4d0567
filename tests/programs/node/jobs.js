// The job of the programs queue_*. Such a program adds a job for each argument. Without arguments, it is a worker.
import { appendFile } from "node:fs/promises";

export const names = process.argv.slice(2);
export const note = (name) => appendFile("done", `${name}\n`);
export const log = (error) => console.error(error.message);
