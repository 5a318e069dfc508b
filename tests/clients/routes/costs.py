"""`cargo xtask long route-costs`: the CPU time of 150 patterns beside nginx, and of a key at the end of a body."""

import contextlib
import json
import random
import re
import socket
import statistics
import time
from dataclasses import dataclass, field

from common import TIMEOUT_SECONDS, Example, expect, main, say
from servers import Handler, nginx, ringway, serve

ROUNDS = 11
ROUND_SECONDS = 0.25
# As with Synapse, most patterns share their literal prefix with the path.
SHAPES = ["federation/v1/{}/", "client/(r0|v3|unstable)/{}$", "client/(api/v1|r0|v3|unstable)/rooms/.*/{}$"]
PATTERNS = ["^/_matrix/" + SHAPES[number % len(SHAPES)].format(f"endpoint{number}") for number in range(150)]
PATH = "/_matrix/client/v3/rooms/%21kTqzWbNfeRuLxVyHcA%3Aexample.org/endpoint149"
KEYS = {"header": "X-Talk", "json": "/prompt_cache_key", "conversation": True}
LINE = 'A prompt has ordinary words, a "quotation" here and there, and a line end after each sentence.\n'


@dataclass
class Row:
    name: str
    address: str
    request: bytes
    connections: int
    # The CPU time per request of each round.
    microseconds: list[float] = field(default_factory=list)


class Sink(Handler):
    """Unlike nginx, this backend responds only after the whole body."""

    def do_POST(self) -> None:
        self.read_body()
        self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")


def steps(example: Example) -> str:
    expect("the patterns that match", [it for it in PATTERNS if re.search(it, PATH)], PATTERNS[-1:])
    with contextlib.ExitStack() as stack:
        groups = pattern_rows(example, stack) + body_rows(example, stack)
        dice = random.Random(1)
        for group in groups * ROUNDS:
            for row in dice.sample(group, len(group)):
                row.microseconds.append(measure(example.processes[row.address].pid, row))
    say("| | CPU time per request | added (quartiles) |\n|---|---|---|")
    for group in groups:
        for row in group:
            low, median, high = statistics.quantiles(a - b for a, b in zip(row.microseconds, group[0].microseconds))
            added = "" if row is group[0] else f"{median:,.1f} µs ({low:,.1f} to {high:,.1f})"
            say(f"| {row.name} | {statistics.median(row.microseconds):,.1f} µs | {added} |")
    return ""


def pattern_rows(example: Example, stack: contextlib.ExitStack) -> list[list[Row]]:
    """The first row of each group is its baseline. No other row has a route for a path that matches no pattern."""
    backend = stack.enter_context(nginx(example, "return 204;"))

    def row(name: str, proxy: contextlib.AbstractContextManager[str]) -> Row:
        return Row(name, stack.enter_context(proxy), f"GET {PATH} HTTP/1.1\r\nHost: a\r\n\r\n".encode(), 32)

    def of_nginx(name: str, *locations: str) -> Row:
        server = "\n".join(f"location {it} {{ proxy_pass http://all; }}" for it in locations)
        upstream = f"upstream all {{ server {backend}; keepalive 64; keepalive_requests 1000000; }}"
        return row(f"nginx, {name}", nginx(example, server, upstream))

    def of_ringway(name: str, *matches: object) -> Row:
        routes = [{"match": match, "pool": "all"} for match in matches]
        return row(f"ringway, {name}", ringway(example, routes=routes, pools={"all": [backend]}))

    return [
        [of_nginx("one plain location", "/"), of_nginx("150 locations", *(f"~ {it}" for it in PATTERNS))],
        [
            of_ringway("one plain route", {"path": "/**"}),
            of_ringway("150 routes", *({"pattern": [it]} for it in PATTERNS)),
            of_ringway("one list of 150", {"pattern": PATTERNS}),
        ],
    ]


def body_rows(example: Example, stack: contextlib.ExitStack) -> list[list[Row]]:
    """A request whose key is not found gets 400, which ends the run."""
    pools = {"all": [serve(Sink)]}
    proxies = {
        source: stack.enter_context(ringway(example, routes=[{"key": {source: place}, "pool": "all"}], pools=pools))
        for source, place in KEYS.items()
    }
    return [
        [Row(f"{name}, `{source}`", address, upload(size), 1) for source, address in proxies.items()]
        for name, size in [("1 MB", 1_000_000), ("8 MiB", 8 << 20)]
    ]


def upload(size: int) -> bytes:
    """All text is in the first user message, so `conversation` has to hash all of it."""
    messages = [{"role": "user", "content": LINE * (size // len(json.dumps(LINE)[1:-1]) - 2)}]
    body = json.dumps({"messages": messages, "model": "m", "prompt_cache_key": "7"}).rjust(size)
    head = f"POST / HTTP/1.1\r\nHost: a\r\nX-Talk: 7\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    return f"{head}\r\n\r\n{body}".encode()


def measure(process: int, row: Row) -> float:
    host, port = row.address.split(":")
    clients = [socket.create_connection((host, int(port)), TIMEOUT_SECONDS) for _ in range(row.connections)]
    exchange(clients, row)
    count, before, end = 0, cpu_nanoseconds(process), time.monotonic() + ROUND_SECONDS
    while not count or time.monotonic() < end:
        exchange(clients, row)
        count += len(clients)
    used = cpu_nanoseconds(process) - before
    for client in clients:
        client.close()
    return used / count / 1000


def exchange(clients: list[socket.socket], row: Row) -> None:
    for client in clients:
        client.sendall(row.request)
    for client in clients:
        response = b""
        while b"\r\n\r\n" not in response and (part := client.recv(4096)):
            response += part
        expect(row.name, response[:12], b"HTTP/1.1 204")


def cpu_nanoseconds(process: int) -> int:
    """Reads the clock of clock_getcpuclockid(3) on Linux, which also counts threads that have ended."""
    return time.clock_gettime_ns(~process << 3 | 2)


main(steps)
