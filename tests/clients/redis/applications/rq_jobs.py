"""RQ: jobs, a job that depends on other jobs, and a job that fails."""

import math
import subprocess
import sys
import time

from common import RUN_ID, URL, expect
from redis import Redis
from rq import Queue, Worker


def main():
    queue = Queue(connection=Redis.from_url(URL))
    jobs = [queue.enqueue(math.factorial, n) for n in range(20)]
    dependent = queue.enqueue(math.factorial, 20, depends_on=jobs[:5])
    failing = queue.enqueue(sys.exit, 1)
    expect(queue.count, 21)
    worker = subprocess.Popen([sys.executable, "-m", "rq.cli", "worker", "--burst", "--url", URL, "--name", RUN_ID])
    try:
        # Waits for the worker to deregister, not to exit. If the reply to its UNSUBSCRIBE arrives before it has told
        # its subscriber thread to stop, the exit takes 60 s, also with a plain server.
        while worker.poll() is None:
            if dependent.is_finished and all(key != f"rq:worker:{RUN_ID}" for key in Worker.all_keys(queue=queue)):
                break
            time.sleep(0.1)
    finally:
        worker.kill()
    expect([job.return_value() for job in [*jobs, dependent]], [math.factorial(n) for n in range(21)])
    expect(failing.id in queue.failed_job_registry, True)
    expect((queue.count, queue.started_job_registry.count), (0, 0))
