"""Keeps INCR commands of redis-py, node-redis and ioredis under way, so that the caller can restart the server.

    rolling_restart.py DIR HOST:PORT

DIR is as for applications.py. The libraries use RESP3 and maintenance notifications, which are their defaults, and do
not retry commands. Prints `started` once all three work, and after SIGTERM a line for each library. Exits with 1 if
a command failed, or an INCR was done twice or lost.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

LIBRARIES = ["redis-py", "node-redis", "ioredis"]
# Counters per library. Each counter has one command under way.
COUNTERS = 4
# Seconds for the whole run. Slowness alone must not fail a test.
TIMEOUT = 900
PAUSE_AFTER_FAILURE = 0.05
HERE = Path(__file__).resolve()


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    packages, address, stop = Path(sys.argv[1]).resolve(), sys.argv[2], threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    clients = {library: start(library, packages, address) for library in LIBRARIES}

    def kill_clients():
        for client in clients.values():
            client.kill()

    watchdog = threading.Timer(TIMEOUT, kill_clients)
    watchdog.start()
    try:
        for library, client in clients.items():
            if client.stdout.readline() != "started\n":
                sys.exit(f"FAILED {library}: did not start")
        print("started", flush=True)
        stop.wait(TIMEOUT)
        for client in clients.values():
            client.stdin.close()
        passed = [report(library, client.stdout.readline()) for library, client in clients.items()]
        sys.exit(not all(passed))
    finally:
        watchdog.cancel()
        kill_clients()


def start(library, packages, address):
    """A client prints `started`, and works until its input ends. Then it prints each counter's replies as JSON."""
    environment = os.environ | {
        "REDIS_URL": f"redis://{address}",
        "KEYS": " ".join(f"counter:{library}:{uuid.uuid4().hex}" for _ in range(COUNTERS)),
        "PYTHONPATH": f"{packages / 'python'}{os.pathsep}{HERE.parent}",
        "NODE_PATH": str(packages / "node" / "node_modules"),
    }
    if library == "redis-py":
        command = [sys.executable, "-c", f"import {HERE.stem}; {HERE.stem}.redis_py_client()"]
    else:
        command = ["node", HERE.with_suffix(".js"), library]
    return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def report(library, line):
    """Prints the library's line, and returns whether it passed. A reply is a number, or the text of an error."""
    if not line.endswith("\n"):
        print(f"FAILED {library}: crashed, or a command was never answered")
        return False
    commands, twice, lost, errors = 0, 0, 0, Counter()
    for replies in json.loads(line):
        commands += len(replies)
        # A failed INCR may have been done, so each failure allows the next reply to be one higher.
        value, failures = 0, 0
        for reply in replies:
            if isinstance(reply, str):
                errors[reply] += 1
                failures += 1
            else:
                twice += max(0, reply - (value + 1 + failures))
                lost += max(0, value + 1 - reply)
                value, failures = reply, 0
    print(f"{library}: {commands} commands, {errors.total()} failed, {twice} done twice, {lost} lost", flush=True)
    for error, count in errors.most_common(3):
        print(f"  {library}: {count} times: {error}", file=sys.stderr)
    return not (errors or twice or lost)


def redis_py_client():
    # Only the client's process has the library on its path.
    from redis import Redis, RedisError
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    client = Redis.from_url(os.environ["REDIS_URL"], retry=Retry(NoBackoff(), 0))
    keys = os.environ["KEYS"].split()
    histories = [[client.incr(key)] for key in keys]
    stop = threading.Event()

    def count(key, replies):
        while not stop.is_set():
            try:
                replies.append(client.incr(key))
            except RedisError as error:
                replies.append(repr(error))
                time.sleep(PAUSE_AFTER_FAILURE)

    with ThreadPoolExecutor(len(keys)) as threads:
        counting = threads.map(count, keys, histories)
        print("started", flush=True)
        sys.stdin.read()
        stop.set()
        # Raises the exception of a thread that crashed.
        list(counting)
    print(json.dumps(histories), flush=True)


if __name__ == "__main__":
    main()
