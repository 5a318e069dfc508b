"""arq: jobs, a deferred job, a job that succeeds at the second attempt, and a job whose id is taken."""

import asyncio

from arq import Retry, create_pool
from arq.connections import RedisSettings
from common import RUN_ID, TIMEOUT, URL, expect, worker


async def square(_context, n):
    return n * n


async def flaky_square(context, n):
    if context["job_try"] == 1:
        raise Retry()
    return n * n


class WorkerSettings:
    functions = [square, flaky_square]
    redis_settings = RedisSettings.from_dsn(URL)


async def run_jobs():
    pool = await create_pool(WorkerSettings.redis_settings)
    jobs = [await pool.enqueue_job("square", n) for n in range(30)]
    jobs.append(await pool.enqueue_job("square", 30, _defer_by=1))
    jobs.append(await pool.enqueue_job("flaky_square", 31, _job_id=RUN_ID))
    expect(await pool.enqueue_job("square", 0, _job_id=RUN_ID), None)
    expect([await job.result(TIMEOUT) for job in jobs], [n * n for n in range(32)])
    expect(await pool.queued_jobs(), [])
    await pool.aclose()


def main():
    with worker("arq", f"{__name__}.WorkerSettings"):
        asyncio.run(run_jobs())
