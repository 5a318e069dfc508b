'use strict';
/* connect-redis as the store of express-session: visitors return with their cookie, and the store lists them. */

const assert = require('node:assert/strict');
const { once } = require('node:events');
const { RedisStore } = require('connect-redis');
const express = require('express');
const session = require('express-session');
const { createClient } = require('redis');

async function main() {
  const client = await createClient({ url: process.env.REDIS_URL }).connect();
  const store = new RedisStore({ client });
  await store.clear();
  const server = express()
    .use(session({ store, secret: 'test', resave: false, saveUninitialized: false }))
    .get('/', (request, response) => response.json(request.session.visits = (request.session.visits ?? 0) + 1))
    .listen(0, '127.0.0.1');
  await once(server, 'listening');
  const url = `http://127.0.0.1:${server.address().port}/`;
  for (let visitor = 0; visitor < 40; visitor++) {
    const first = await fetch(url);
    assert.equal(await first.text(), '1');
    const cookie = first.headers.get('set-cookie').split(';')[0];
    assert.equal(await (await fetch(url, { headers: { cookie } })).text(), '2');
  }
  assert.equal(await store.length(), 40);
  assert.deepEqual((await store.all()).map((stored) => stored.visits), Array(40).fill(2));
  await store.clear();
  assert.equal(await store.length(), 0);
  server.close();
  await client.close();
}

main();
