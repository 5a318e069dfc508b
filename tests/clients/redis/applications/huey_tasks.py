"""Huey: tasks, a scheduled task and a pipeline."""

from common import TIMEOUT, URL, expect, worker
from huey import RedisHuey

huey = RedisHuey(url=URL)


@huey.task()
def square(n):
    return n * n


def main():
    with worker("huey.bin.huey_consumer", f"{__name__}.huey"):
        results = [square(n) for n in range(30)]
        expect([result.get(blocking=True, timeout=TIMEOUT) for result in results], [n * n for n in range(30)])
        expect(square.schedule((7,), delay=1).get(blocking=True, timeout=TIMEOUT), 49)
        expect(huey.enqueue(square.s(3).then(square)).get(blocking=True, timeout=TIMEOUT), [9, 81])
    expect((huey.pending_count(), huey.scheduled_count()), (0, 0))
