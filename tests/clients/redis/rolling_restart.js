'use strict';
/* The node-redis and ioredis clients of rolling_restart.py, which describes the input and the output. */

const { setTimeout: sleep } = require('node:timers/promises');

const PAUSE_AFTER_FAILURE_MS = 50;

async function connect(library, url) {
  // node-redis never sends a command again. ioredis does, unless both options are set.
  const client = library === 'node-redis'
    ? require('redis').createClient({ url })
    : new (require('ioredis'))(url, { autoResendUnfulfilledCommands: false, maxRetriesPerRequest: 0 });
  // A broken connection counts only if a command fails.
  client.on('error', (error) => console.error(`  ${library}: ${error}`));
  return library === 'node-redis' ? client.connect() : client;
}

async function main() {
  let isStopping = false, hasStarted = false;
  process.stdin.resume().on('end', () => {
    isStopping = true;
    if (!hasStarted) process.exit(1);
  });
  const client = await connect(process.argv[2], process.env.REDIS_URL);
  const keys = process.env.KEYS.split(' ');
  const firstReplies = await Promise.all(keys.map((key) => client.incr(key)));
  const histories = keys.map(async (key, index) => {
    const replies = [firstReplies[index]];
    while (!isStopping) {
      replies.push(await client.incr(key).catch((error) => sleep(PAUSE_AFTER_FAILURE_MS, String(error))));
    }
    return replies;
  });
  hasStarted = true;
  console.log('started');
  process.stdout.write(JSON.stringify(await Promise.all(histories)) + '\n', () => process.exit(0));
}

main();
