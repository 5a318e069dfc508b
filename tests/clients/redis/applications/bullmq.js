'use strict';
/* BullMQ: jobs, a delayed job, a job that succeeds at the second attempt, and results through the event stream. */

const assert = require('node:assert/strict');
const { Queue, QueueEvents, Worker } = require('bullmq');

const TIMEOUT = 60000;

async function main() {
  const options = { connection: { url: process.env.REDIS_URL } };
  const name = `mail-${process.env.RUN_ID}`;
  const queue = new Queue(name, options), events = new QueueEvents(name, options);
  const worker = new Worker(name, async (job) => {
    if (job.name === 'flaky' && job.attemptsMade === 0) throw new Error('first attempt');
    return job.data.n ** 2;
  }, options);
  for (const part of [queue, events, worker]) part.on('error', (error) => { console.error(error); process.exit(1); });
  await events.waitUntilReady();

  const jobs = await queue.addBulk(Array.from({ length: 30 }, (_, n) => ({ name: 'square', data: { n } })));
  jobs.push(await queue.add('square', { n: 30 }, { delay: 500 }), await queue.add('flaky', { n: 31 }, { attempts: 2 }));
  for (const job of jobs) assert.equal(await job.waitUntilFinished(events, TIMEOUT), job.data.n ** 2);
  assert.deepEqual(await queue.getJobCounts('completed', 'failed', 'active'), { completed: 32, failed: 0, active: 0 });
  await Promise.all([worker.close(), events.close()]);
  await queue.obliterate();
  await queue.close();
}

main();
