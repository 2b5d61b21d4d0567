// A till in Node.js. It talks to `quorumcache http --outbox`, so it sells in an outage too.
import { randomUUID } from "node:crypto";

const gateway = process.env.GATEWAY ?? "http://localhost:8080";
const stock = `${gateway}/v1/exact/`;

async function expect(answer, ...statuses) {
  if (!statuses.includes(answer.status)) throw new Error(`${answer.status}: ${await answer.text()}`);
  return answer;
}

// Takes `count` items from a stock, at most once for each `id`. Returns what is left at this site.
async function take(key, count, id) {
  while (true) {
    const read = await expect(await fetch(stock + key), 200);
    const left = Number(await read.text());
    const headers = { "If-Match": read.headers.get("ETag"), "Idempotency-Key": id };
    const write = await fetch(stock + key, { method: "PUT", body: String(left - count), headers });
    await expect(write, 202, 412, 422);
    if (write.status === 202) return left - count;
    if (write.status === 422) return left; // An earlier request had this id.
    // After 412, another worker was quicker.
  }
}

// A conflict has not counted. So take its items from the present stock, and drop its letter.
async function resolve() {
  const { letters } = await (await expect(await fetch(`${gateway}/v1/outbox`), 200)).json();
  for (const { number, cause, key, base, data, theirs } of letters) {
    const isSale = key.startsWith("stock%3A") && ![base, data, theirs].includes(null);
    if (cause !== "conflict" || !isSale) {
      console.error(`Letter ${number} (${cause}) needs a person.`);
      process.exitCode = 1;
      continue;
    }
    const count = decodeURIComponent(base) - decodeURIComponent(data);
    const left = await take(key, count, `letter-${number}`);
    await expect(await fetch(`${gateway}/v1/outbox?letter=${number}`, { method: "DELETE" }), 204);
    console.log(`Merged a sale of ${count} into ${decodeURIComponent(key)}. ${left} are left.`);
  }
}

const [command, item, count] = process.argv.slice(2);
if (command === "sell" && /^\d+$/.test(count)) {
  console.log(`${await take(encodeURIComponent(`stock:${item}`), Number(count), randomUUID())} are left.`);
} else if (command === "resolve") {
  await resolve();
} else {
  console.error("Usage: node till.mjs sell ITEM COUNT, or node till.mjs resolve");
  process.exitCode = 2;
}
