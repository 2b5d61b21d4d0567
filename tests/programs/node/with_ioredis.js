// ioredis: a sorted set, a transaction, a script, a scan, MONITOR and invalidations.
import assert from "node:assert/strict";
import { once } from "node:events";
import Redis from "ioredis";
import { url } from "./server.js";

const redis = new Redis(url);
await redis.set("colour", "green", "EX", 600);
await redis.zadd("ranks", 2, "silver", 1, "gold", 3.5, "bronze");
assert.deepEqual(await redis.zrange("ranks", 1, 2, "WITHSCORES"), ["silver", "2", "bronze", "3.5"]);
assert.deepEqual(await redis.multi().rpush("line", "a").get("colour").exec(), [[null, 1], [null, "green"]]);
redis.defineCommand("copyTo", { numberOfKeys: 2, lua: "return redis.call('rpush', KEYS[2], redis.call('get', KEYS[1]))" });
assert.equal(await redis.copyTo("colour", "line"), 2);
assert.deepEqual((await redis.scanStream({ match: "ran*" }).toArray()).flat(), ["ranks"]);

const monitor = await redis.monitor();
const [[, words]] = await Promise.all([once(monitor, "monitor"), redis.llen("line")]);
assert.deepEqual(words, ["llen", "line"]);

const listener = new Redis(url, { protocol: 2 });
await redis.client("TRACKING", "ON", "REDIRECT", await listener.client("ID"));
await listener.subscribe("__redis__:invalidate");
await redis.get("colour");
const [[, key]] = await Promise.all([once(listener, "message"), redis.set("colour", "red")]);
assert.equal(String(key), "colour");
for (const each of [redis, monitor, listener]) each.disconnect();
