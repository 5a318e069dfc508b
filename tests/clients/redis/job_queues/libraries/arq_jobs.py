import asyncio
import threading
import time

from arq import create_pool
from arq.connections import RedisSettings
from common import URL, JobExists, perform, produce


class SlowNumber:
    """arq serializes arguments between WATCH and EXEC. This one keeps the transaction open, as a slow network does."""

    def __init__(self, number):
        self.number = number

    def __reduce__(self):
        time.sleep(0.02)
        return int, (self.number,)


async def job(_context, number):
    await asyncio.to_thread(perform, number)


class WorkerSettings:
    functions = [job]
    redis_settings = RedisSettings.from_dsn(URL)


def main():
    loop = asyncio.new_event_loop()
    pool = loop.run_until_complete(create_pool(WorkerSettings.redis_settings))
    # The loop must also run between two jobs, as in a web server. Only then does redis-py notice a closed connection.
    threading.Thread(target=loop.run_forever, daemon=True).start()

    def enqueue(number):
        call = pool.enqueue_job("job", SlowNumber(number))
        if asyncio.run_coroutine_threadsafe(call, loop).result() is None:
            raise JobExists

    produce(enqueue)
