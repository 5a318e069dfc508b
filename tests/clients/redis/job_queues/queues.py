"""The producer and the supervised worker of each job queue. Their programs are in libraries/.

A producer reads job numbers from standard input, and enqueues a job for each. It replies with one line: `accepted`,
`exists` if the library calls the job a duplicate, or `failed` and the exception.

A job waits while its directory has the file `blocked`. It then appends its number to the file `done`.
"""

import contextlib
import itertools
import random
import sys
import threading
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import applications
from groups import ProcessGroup

PROGRAMS = Path(__file__).resolve().parent / "libraries"
PYTHON = [sys.executable, "-u", "-m"]
SUPERVISOR_POLL_SECONDS = 0.5


@dataclass(frozen=True)
class Library:
    producer: str
    worker: list
    # The key that holds the waiting jobs.
    key: str
    # The time after which the library delivers a job again that a worker has taken and not finished. `None`: never.
    redelivery_seconds: int | None
    jobs_per_second: int = 10


LIBRARIES = {
    # At this rate, moves and restarts meet open transactions.
    "arq": Library("arq_jobs.py", [*PYTHON, "arq", "arq_jobs.WorkerSettings"], "arq:queue", 310, jobs_per_second=30),
    "celery": Library(
        "celery_tasks.py", [*PYTHON, "celery", "--app", "celery_tasks", "worker", "--concurrency", "2"], "celery", 3_600
    ),
    # The worker forks for each job, which takes much CPU time.
    "rq": Library("rq_jobs.py", [*PYTHON, "rq.cli", "worker"], "rq:queue:default", None, jobs_per_second=4),
    "dramatiq": Library(
        "dramatiq_actors.py", [*PYTHON, "dramatiq", "dramatiq_actors", "--processes", "1"], "dramatiq:default", 60
    ),
    "huey": Library("huey_tasks.py", [*PYTHON, "huey.bin.huey_consumer", "huey_tasks.huey"], "huey.redis.huey", None),
    "bullmq": Library("bullmq.js", ["node", PROGRAMS / "bullmq.js", "work"], "bull:jobs:wait", 60),
    "laravel": Library("laravel.php", ["php", PROGRAMS / "laravel.php", "work"], "queues:default", 60),
    "sidekiq": Library("sidekiq_jobs.rb", ["sidekiq", "-r", PROGRAMS / "sidekiq_jobs.rb"], "queue:default", None),
}


class JobQueue:
    def __init__(self, name, packages, url, root, log):
        self.name = name
        self.library = LIBRARIES[name]
        # Job numbers, by the producer's reply.
        self.accepted = []
        self.called_duplicates = []
        self.failed = []
        self.workers_ended = 0
        self.has_moved = False
        self.has_stalled = False
        self._log = log
        self._directory = root / name
        self._directory.mkdir()
        self._done = self._directory / "done"
        self._done.touch()
        self._environment = applications.library_environment(name, packages, PROGRAMS)
        self._environment["REDIS_URL"] = url
        self._environment["RQ_REDIS_URL"] = url
        self._production_end = threading.Event()
        self._supervision_end = threading.Event()
        self._feeder = threading.Thread(target=self._feed_producer)
        self._supervisor = threading.Thread(target=self._supervise_worker)
        self._producer = None
        self._worker = None

    def start(self, cleanup):
        command = applications.command(PROGRAMS / self.library.producer)
        self._producer = ProcessGroup(command, self._directory / "producer.log", self._environment, has_pipes=True)
        cleanup.callback(self._end_producer)
        self._feeder.start()
        self._start_worker()
        cleanup.callback(self._end_worker)
        self._supervisor.start()

    def block_jobs(self):
        (self._directory / "blocked").touch()

    def unblock_jobs(self):
        (self._directory / "blocked").unlink()

    def stop_producing(self):
        self._production_end.set()

    def give_up(self):
        """Takes a stalled queue out of the run. A new worker gets the backlog, so only lost jobs count as lost."""
        self._log(f"{self.name}: no new jobs are finished, so the worker is killed")
        self.has_stalled = True
        self.stop_producing()
        self._worker.leader.kill()

    def is_producing(self):
        return self._feeder.is_alive()

    def done(self):
        """How often each job has been finished."""
        complete_lines = self._done.read_text().split("\n")[:-1]
        return Counter(map(int, complete_lines))

    def backlog(self):
        return set(self.accepted) - self.done().keys()

    def lost(self):
        """A job that the library has called a duplicate counts as accepted, because its caller will not repeat it."""
        return sorted({*self.accepted, *self.called_duplicates} - self.done().keys())

    def _feed_producer(self):
        for number in itertools.count():
            # Requests of independent users arrive like this. A fixed pause would favour one timing of the proxy.
            pause = random.expovariate(self.library.jobs_per_second)
            if self._production_end.wait(pause):
                return
            reply = self._enqueue(number)
            if reply == "accepted":
                self.accepted.append(number)
            elif reply == "exists":
                self.called_duplicates.append(number)
                self._log(f"{self.name}: the new job {number} is called a duplicate")
            elif reply.startswith("failed "):
                self.failed.append(number)
                self._log(f"{self.name}: the enqueue of job {number} has {reply}")
            elif not self._production_end.is_set():
                self._log(f"{self.name}: the producer has ended, or has sent the unknown reply {reply!r}")
                return

    def _enqueue(self, number):
        """Returns the producer's reply, which is empty if the producer has ended."""
        with contextlib.suppress(BrokenPipeError):
            print(number, file=self._producer.leader.stdin, flush=True)
        return self._producer.leader.stdout.readline().strip()

    def _end_producer(self):
        self.stop_producing()
        self._producer.close()
        self._feeder.join()

    def _start_worker(self):
        self._worker = ProcessGroup(self.library.worker, self._directory / "worker.log", self._environment)

    def _supervise_worker(self):
        while not self._supervision_end.wait(SUPERVISOR_POLL_SECONDS):
            code = self._worker.leader.poll()
            if code is not None:
                self.workers_ended += 1
                self._log(f"{self.name}: the worker has ended with code {code}")
                self._worker.close()
                self._start_worker()

    def _end_worker(self):
        self._supervision_end.set()
        self._supervisor.join()
        self._worker.close()
