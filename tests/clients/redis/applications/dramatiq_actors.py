"""Dramatiq with Redis as broker and result backend: messages, and a delayed message."""

import dramatiq
from common import TIMEOUT, URL, expect, worker
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=URL)
broker.add_middleware(Results(backend=RedisBackend(url=URL)))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def square(n):
    return n * n


def main():
    with worker("dramatiq", __name__, "--processes", "1"):
        messages = [square.send(n) for n in range(30)] + [square.send_with_options(args=(30,), delay=500)]
        results = [message.get_result(block=True, timeout=TIMEOUT * 1000) for message in messages]
        expect(results, [n * n for n in range(31)])
        broker.join(square.queue_name, timeout=TIMEOUT * 1000)
