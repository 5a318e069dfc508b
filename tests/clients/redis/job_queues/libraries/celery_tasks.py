from celery import Celery
from common import URL, perform, produce

app = Celery(broker=URL)


@app.task
def job(number):
    perform(number)


def main():
    produce(job.delay)
