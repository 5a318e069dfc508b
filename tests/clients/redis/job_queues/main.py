"""Runs job queues, with their default settings, through five moves and ten hot restarts of a proxy.

LIBRARIES is the directory that ../applications.py describes. The server program is $RINGWAY_REDIS_SERVER, or else
`redis-server`. A job is accepted if its enqueue has raised no exception. A worker that ends is started again.

The exit code is 1 if an accepted job is lost, if a queue stalls, or if its keys have not moved.
"""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

CLIENTS = Path(__file__).resolve().parent.parent
sys.path += [str(CLIENTS), str(CLIENTS / "faults")]

from pool import STEP_SECONDS_MAX, Pool  # noqa: E402
from processes import Stuck, until  # noqa: E402
from queues import LIBRARIES, JobQueue  # noqa: E402
from resp import HOST  # noqa: E402
from servers import SERVER_PROGRAM  # noqa: E402

FIRST_SERVERS = ["r1", "r2"]
# The servers after each move. The second and the last move replace all servers, and so move every queue's keys.
MOVES = [["r1", "r2", "r3"], ["r4", "r5"], ["r4", "r5", "r6"], ["r5", "r6"], ["r7", "r8"]]
# After each step, every queue must accept and finish this many further jobs. So no queue passes with hardly any.
JOBS_PER_STEP = 10
# A job counts as lost when its worker has finished no job for this long, beyond the library's time of redelivery.
IDLE_SECONDS_MAX = 60
# The run does not wait for a later redelivery.
REDELIVERY_SECONDS_MAX = 600
EXAMPLES_MAX = 10
COLUMNS = ("queue", "accepted", "failed enqueues", "lost", "done twice", "workers ended")
START = time.monotonic()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", metavar="RINGWAY_PROGRAM")
    parser.add_argument("packages", metavar="LIBRARIES", type=Path)
    parser.add_argument("names", metavar="QUEUE", nargs="*", help=f"default: {' '.join(LIBRARIES)}")
    parser.add_argument("--keep-logs", action="store_true", help="keep the logs even without a failure")
    arguments = parser.parse_args()
    program = shutil.which(arguments.program)
    if not program:
        parser.error("RINGWAY_PROGRAM must name the program to test, such as target/debug/ringway")
    if not shutil.which(SERVER_PROGRAM):
        parser.error(f"{SERVER_PROGRAM} is not found; install Redis, or set RINGWAY_REDIS_SERVER")
    for name in arguments.names:
        if name not in LIBRARIES:
            parser.error(f"unknown queue {name}; choose from: {', '.join(LIBRARIES)}")
    # An exception, unlike the default action, lets the cleanup end all processes.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))

    root = Path(tempfile.mkdtemp(prefix="ringway-job-queues-"))
    failures = run(os.path.abspath(program), arguments.packages.resolve(), arguments.names or LIBRARIES, root)
    for failure in failures:
        print(f"FAILED: {failure}")
    if failures or arguments.keep_logs:
        print(f"The logs are in {root}.")
    else:
        shutil.rmtree(root)
    return 1 if failures else 0


def run(program, packages, names, root):
    """Prints the events and the table, and returns the failures."""
    # The queues end before the servers, so that the cleanup leaves no errors in their logs.
    with contextlib.ExitStack() as pool_cleanup, contextlib.ExitStack() as queue_cleanup:
        pool = Pool(program, root, pool_cleanup, log)
        queues = [JobQueue(name, packages, f"redis://{HOST}:{pool.port}/0", root, log) for name in names]
        try:
            pool.start(FIRST_SERVERS)
            for queue in queues:
                queue.start(queue_cleanup)
            restart_and_move(pool, queues)
            wait_for_backlogs(queues)
        except Stuck as error:
            return [str(error)]
    print_table(queues)
    return [f"{queue.name}: {failure}" for queue in queues for failure in failures_of(queue)]


def restart_and_move(pool, queues):
    wait_for_progress(queues)
    for servers in MOVES:
        log("hot restart")
        pool.restart()
        pool.give_clients_time_to_leave()
        wait_for_progress(queues)

        # The move begins while the old process of this restart may still have clients.
        log("hot restart")
        pool.restart()
        log(f"move to {', '.join(servers)}")
        if servers == MOVES[-1]:
            move_backlogs(pool, working(queues), servers)
        else:
            pool.move_to(servers)
        pool.end_servers_except(servers)
        log("the move has ended")
        pool.give_clients_time_to_leave()
        wait_for_progress(queues)
    pool.wait_for_old_processes()
    wait_for_progress(queues)


def move_backlogs(pool, queues, servers):
    """Moves while jobs are running and waiting. An empty queue has no key that a server could show."""

    def locate(queue):
        key = queue.library.key
        return until(f"a server has {key}", partial(pool.servers_with, key), STEP_SECONDS_MAX)

    for queue in queues:
        queue.block_jobs()
    sources = [locate(queue) for queue in queues]
    pool.move_to(servers)
    for queue, source in zip(queues, sources, strict=True):
        target = locate(queue)
        queue.has_moved = target.isdisjoint(source)
        log(f"{queue.name}: {queue.library.key} was on {', '.join(source)}, and is on {', '.join(target)}")
        queue.unblock_jobs()


def wait_for_progress(queues):
    def has_progressed(queue, accepted_before):
        new_jobs = queue.accepted[accepted_before:]
        return len(queue.done().keys() & new_jobs) >= JOBS_PER_STEP

    counts = {queue: len(queue.accepted) for queue in working(queues)}
    for queue, count in counts.items():
        try:
            until("new jobs are finished", partial(has_progressed, queue, count), STEP_SECONDS_MAX)
        except Stuck:
            queue.give_up()


def working(queues):
    return [queue for queue in queues if not queue.has_stalled]


def wait_for_backlogs(queues):
    for queue in queues:
        queue.stop_producing()
    until("the last enqueues return", lambda: not any(queue.is_producing() for queue in queues), STEP_SECONDS_MAX)
    log("the producers have stopped; a job that an ended worker has taken can need minutes to be delivered again")
    for queue in queues:
        wait_for_backlog(queue)
    log("the wait for the backlogs has ended")


def wait_for_backlog(queue):
    """Returns when all accepted jobs are done, or when the worker finishes no more of them."""
    patience = IDLE_SECONDS_MAX
    if is_redelivery_awaited(queue):
        patience += queue.library.redelivery_seconds
    with contextlib.suppress(Stuck):
        while backlog := queue.backlog():
            until("a job is finished", lambda: queue.backlog() != backlog, patience)


def is_redelivery_awaited(queue):
    seconds = queue.library.redelivery_seconds
    return seconds is not None and seconds <= REDELIVERY_SECONDS_MAX


def print_table(queues):
    print_row(*COLUMNS)
    for queue in queues:
        accepted = len(queue.accepted) + len(queue.called_duplicates)
        done_twice = sum(count > 1 for count in queue.done().values())
        print_row(queue.name, accepted, len(queue.failed), len(queue.lost()), done_twice, queue.workers_ended)


def print_row(name, *cells):
    padded = (f"{cell:>{len(column)}}" for cell, column in zip(cells, COLUMNS[1:], strict=True))
    print(f"{name:<8}", *padded, sep="  ")


def failures_of(queue):
    if lost := queue.lost():
        yield f"accepted jobs are lost, such as {lost[:EXAMPLES_MAX]}"
        if queue.library.redelivery_seconds and not is_redelivery_awaited(queue):
            yield f"the run has not waited for a redelivery, which takes {queue.library.redelivery_seconds} s"
    if queue.called_duplicates:
        yield f"new jobs were called duplicates, such as {queue.called_duplicates[:EXAMPLES_MAX]}"
    if queue.has_stalled:
        yield f"fewer than {JOBS_PER_STEP} new jobs were accepted and finished in {STEP_SECONDS_MAX} s"
    if not queue.has_moved:
        yield f"{queue.library.key} has not changed its server"


def log(text):
    # One write, so that the lines of several threads stay whole.
    print(f"{time.monotonic() - START:6.1f} s  {text}\n", end="", flush=True)


if __name__ == "__main__":
    sys.exit(main())
