// The server under test, and a way to wait for it.
import { setTimeout } from "node:timers/promises";

export const url = process.env.PROGRAM_URL;
export const address = { host: new URL(url).hostname, port: Number(new URL(url).port) };

export async function until(condition) {
  while (!(await condition())) await setTimeout(50);
}
