// node-redis: a hash, a transaction, a blocking pop, and its cache in the client.
import assert from "node:assert/strict";
import { BasicClientSideCache, createClient } from "redis";
import { until, url } from "./server.js";

const client = await createClient({ url }).connect();
await client.hSet("person", { name: "Ada", born: 1815 });
assert.deepEqual({ ...(await client.hGetAll("person")) }, { name: "Ada", born: "1815" });
assert.deepEqual(await client.multi().set("price", "5").incr("visits").exec(), ["OK", 1]);

const cache = new BasicClientSideCache();
const caching = await createClient({ url, RESP: 3, clientSideCache: cache }).connect();
await until(async () => (await caching.get("price")) === "5" && cache.stats().hitCount > 0);
await client.set("price", "6", { PX: 3000 });
await until(async () => (await caching.get("price")) !== "5");
await until(async () => (await caching.get("price")) === null);

const [popped] = await Promise.all([caching.blPop("inbox", 0), client.rPush("inbox", "letter")]);
assert.equal(popped.element, "letter");
await Promise.all([client.close(), caching.close()]);
