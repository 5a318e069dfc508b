'use strict';
/* rate-limiter-flexible on ioredis: of ten concurrent requests of a user, exactly three pass. */

const assert = require('node:assert/strict');
const Redis = require('ioredis');
const { RateLimiterRedis } = require('rate-limiter-flexible');

async function main() {
  const client = new Redis(process.env.REDIS_URL);
  const limiter = new RateLimiterRedis({ storeClient: client, points: 3, duration: 600 });
  // A refusal is a rejection too, but not with an Error.
  const passes = (user) => limiter.consume(user).then(() => true, (refusal) => {
    if (refusal instanceof Error) throw refusal;
    return false;
  });
  for (let n = 0; n < 30; n++) {
    const user = `${process.env.RUN_ID}-${n}`;
    const outcomes = await Promise.all(Array.from({ length: 10 }, () => passes(user)));
    assert.equal(outcomes.filter(Boolean).length, 3);
    assert.equal((await limiter.get(user)).consumedPoints, 10);
    assert.equal(await limiter.delete(user), true);
    assert.equal(await passes(user), true);
  }
  await client.quit();
}

main();
