'use strict';
/* Redlock: two clients compete for locks, and extend and release them. */

const assert = require('node:assert/strict');
const Redis = require('ioredis');
const Redlock = require('redlock');

const LOCK_MS = 120000;

async function main() {
  const [first, second] = [0, 1].map(() => new Redlock([new Redis(process.env.REDIS_URL)]));
  // Redlock reports an error of the server like a lock that is taken, and emits the error separately.
  for (const redlock of [first, second]) redlock.on('clientError', (error) => { throw error; });
  await Promise.all(Array.from({ length: 30 }, async (_, n) => {
    const resource = `locks:${process.env.RUN_ID}:${n}`;
    const lock = await first.lock(resource, LOCK_MS);
    await assert.rejects(second.lock(resource, LOCK_MS), Redlock.LockError);
    await lock.extend(LOCK_MS);
    await lock.unlock();
    await (await second.lock(resource, LOCK_MS)).unlock();
  }));
  await Promise.all([first.quit(), second.quit()]);
}

main();
