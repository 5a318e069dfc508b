'use strict';
/* The node-redis client of cached_reads.py, which describes the output. */

const { setTimeout: sleep } = require('node:timers/promises');

async function main() {
  process.stdin.resume().on('end', () => process.exit(0));
  const report = (error) => console.error(`node-redis: ${error}`);
  const options = { url: process.argv[2], RESP: 3, clientSideCache: { ttl: 0 } };
  const client = await require('redis').createClient(options).on('error', report).connect();
  const keys = Array.from({ length: Number(process.argv[3]) }, (_, number) => `k${number}`);
  for (let reads = 0; ; await sleep(50)) {
    const values = await Promise.all(keys.map((key) => client.get(key))).catch(report);
    if (!values) continue;
    reads += keys.length;
    console.log(`node-redis reads ${reads} sum ${values.reduce((sum, value) => sum + Number(value), 0)}`);
  }
}

main();
