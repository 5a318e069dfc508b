import dramatiq
from common import URL, perform, produce
from dramatiq.brokers.redis import RedisBroker

dramatiq.set_broker(RedisBroker(url=URL))


@dramatiq.actor
def job(number):
    perform(number)


def main():
    produce(job.send)
