"""Reads the keys `k0` to `k199` through the caches of redis-py and node-redis, again and again.

    cached_reads.py DIR HOST:PORT

DIR is as for applications.py. Each library prints `LIBRARY reads COUNT sum SUM` after each pass without an error.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

KEYS = 200


def main():
    packages, url = Path(sys.argv[1]).resolve(), f"redis://{sys.argv[2]}"
    sys.path.insert(0, str(packages / "python"))
    from redis import Redis, RedisError
    from redis.cache import CacheConfig

    environment = os.environ | {"NODE_PATH": str(packages / "node" / "node_modules")}
    command = ["node", Path(__file__).with_suffix(".js"), url, str(KEYS)]
    # The other client ends with its input.
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE):
        client, reads = Redis.from_url(url, protocol=3, cache_config=CacheConfig()), 0
        while True:
            try:
                total = sum(int(client.get(f"k{number}")) for number in range(KEYS))
                reads += KEYS
                os.write(1, f"redis-py reads {reads} sum {total}\n".encode())
            except RedisError as error:
                print(f"redis-py: {error!r}", file=sys.stderr)
            time.sleep(0.05)


if __name__ == "__main__":
    main()
