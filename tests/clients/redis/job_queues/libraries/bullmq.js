'use strict';
/* BullMQ's producer, or with the argument `work` its worker. ../queues.py describes their protocol. */

const fs = require('node:fs');
const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { Queue, Worker } = require('bullmq');

const options = { connection: { url: process.env.REDIS_URL } };

async function produce() {
  const queue = new Queue('jobs', options);
  queue.on('error', console.error);
  for await (const line of readline.createInterface({ input: process.stdin })) {
    try {
      await queue.add('job', { number: Number(line) });
      console.log('accepted');
    } catch (error) {
      console.log(`failed ${JSON.stringify(String(error))}`);
    }
  }
}

async function perform(job) {
  while (fs.existsSync('blocked')) await sleep(100);
  fs.appendFileSync('done', `${job.data.number}\n`);
}

if (process.argv[2] === 'work') {
  new Worker('jobs', perform, options).on('error', console.error);
} else {
  produce();
}
