"""What the Python producers and workers share. ../queues.py describes their protocol."""

import os
import sys
import time

URL = os.environ["REDIS_URL"]


class JobExists(Exception):
    """The library has stored nothing, and tells its caller that the job is in the queue already."""


def produce(enqueue):
    for line in sys.stdin:
        try:
            enqueue(int(line))
            print("accepted")
        except JobExists:
            print("exists")
        except Exception as error:
            print(f"failed {error!r}")


def perform(number):
    while os.path.exists("blocked"):
        time.sleep(0.1)
    with open("done", "a") as done:
        done.write(f"{number}\n")
