from common import URL, perform, produce
from redis import Redis
from rq import Queue


def main():
    queue = Queue(connection=Redis.from_url(URL))
    produce(lambda number: queue.enqueue(perform, number))
