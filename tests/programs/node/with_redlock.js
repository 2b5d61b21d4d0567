// redlock: one lock covers two resources.
import assert from "node:assert/strict";
import Redis from "ioredis";
import Redlock from "redlock";
import { url } from "./server.js";

const redlock = new Redlock([new Redis(url)], { retryCount: 0 });
const lock = await redlock.lock(["account:1", "account:2"], 60_000);
await assert.rejects(redlock.lock("account:2", 60_000), { name: "LockError" });
await (await lock.extend(60_000)).unlock();
await (await redlock.lock("account:2", 60_000)).unlock();
await redlock.quit();
