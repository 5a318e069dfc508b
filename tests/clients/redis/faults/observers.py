"""Measurements taken directly at the servers and sentinels, without the proxies."""

import contextlib
import itertools
import threading
import time

from history import Heartbeat, History, Lists
from resp import Connection, Error, strings
from servers import Replicas, Server, Shard

# The resolution of both ends of a loss window.
INTERVAL_SECONDS = 0.05
# Longer than any freeze, so that a frozen server never has two open heartbeats.
REPLY_SECONDS_MAX = 60
HEARTBEAT_PREFIX = "heartbeats:"


def send_heartbeats(shard: Shard, server: Server, history: History, stop: threading.Event) -> None:
    key = f"{HEARTBEAT_PREFIX}{{{shard.tag}}}"
    numbers = itertools.count()
    while not stop.wait(INTERVAL_SECONDS):
        with contextlib.suppress(OSError), contextlib.closing(Connection(server.port, REPLY_SECONDS_MAX)) as connection:
            while not stop.is_set():
                token, sent = f"{server.name}.{next(numbers)}", time.monotonic()
                reply = connection.call("RPUSH", key, token)
                if isinstance(reply, int):
                    history.heartbeats.append(Heartbeat(shard.name, server.name, token, sent, time.monotonic()))
                elif isinstance(reply, Error) and reply.text.startswith(("READONLY", "MOVED")):
                    history.heartbeats.append(Heartbeat(shard.name, server.name, None, sent, time.monotonic()))
                stop.wait(INTERVAL_SECONDS)


def watch_sentinel(port: int, topology: Replicas, named: dict[str, list[float]], stop: threading.Event) -> None:
    names = {str(server.port): server.name for server in topology.servers}
    while not stop.wait(INTERVAL_SECONDS):
        with contextlib.suppress(OSError), contextlib.closing(Connection(port, REPLY_SECONDS_MAX)) as connection:
            while not stop.wait(INTERVAL_SECONDS):
                for shard in topology.shards:
                    address = strings(connection.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", shard.name))
                    named[names[address[1]]].append(time.monotonic())


def read_lists(shard: Shard) -> Lists:
    """The primary's lists at one instant. A list of another shard gets a name under which no token was sent."""
    with contextlib.closing(Connection(shard.primary.port, REPLY_SECONDS_MAX)) as connection:
        keys = [
            key for pattern in ("list:*", f"{HEARTBEAT_PREFIX}*") for key in strings(connection.call("KEYS", pattern))
        ]
        connection.call("MULTI")
        for key in keys:
            connection.call("LRANGE", key, 0, -1)
        contents = connection.call("EXEC")
    if not isinstance(contents, list):
        raise OSError(f"cannot read the lists of {shard.primary.name}: {contents}")
    names = [key if key.endswith(f"{{{shard.tag}}}") else f"{key} on {shard.name}" for key in keys]
    return {name: strings(tokens) for name, tokens in zip(names, contents, strict=True)}
