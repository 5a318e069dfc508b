from common import URL, perform, produce
from huey import RedisHuey

huey = RedisHuey(url=URL)


@huey.task()
def job(number):
    perform(number)


def main():
    produce(job)
