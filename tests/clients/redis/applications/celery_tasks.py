"""Celery with Redis as broker and result backend: tasks, a chord, remote control, and requeueing at shutdown."""

from celery import Celery, chord, group
from common import TIMEOUT, URL, expect, worker

app = Celery(broker=URL, backend=URL)


@app.task
def square(n):
    return n * n


@app.task
def total(numbers):
    return sum(numbers)


def main():
    with worker("celery", "--app", __name__, "worker", "--concurrency", "2"):
        square.apply_async([0], countdown=3600)
        squares = [n * n for n in range(30)]
        expect(group(square.s(n) for n in range(30))().get(TIMEOUT), squares)
        expect(chord(square.s(n) for n in range(30))(total.s()).get(TIMEOUT), sum(squares))
        expect(len(app.control.ping(timeout=TIMEOUT, limit=1)), 1)
    # The worker has put the task that is not yet due back into the queue, in a transaction with WATCH.
    expect(app.control.purge(), 1)
