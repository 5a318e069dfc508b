"""`cargo xtask long queues`: one key floods gunicorn behind ringway and HAProxy. Then a full backend is killed."""

import asyncio
import contextlib
import itertools
import random
import re
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import fleet
from application import SERVICE_SECONDS
from common import Example, expect, free_address, get, main, say
from harness import connection, kill, running

HERE = Path(__file__).resolve().parent
OPEN_MAX = 4
FLOOD = 100
NEIGHBOURS_PER_SECOND = 25
WAITING = 500
QUEUE = f"queue: {{ open_max: {OPEN_MAX} }}"


def steps(example: Example) -> str:
    say("| proxy | p99 of the neighbours | failed | requests/s |\n|---|---|---|---|")
    with gunicorn(example, "four", OPEN_MAX) as backend:
        with ringway(example, {"a": backend}, "") as (address, _):
            asyncio.run(flood("ringway without `queue`", address, seconds=5))
        address, servers = free_address(), {"a": f"{backend} maxconn {OPEN_MAX}"}
        with running(example, address, fleet.haproxy(example.directory / "haproxy.cfg", address, servers, factor=0)):
            _, peer_rate = asyncio.run(flood(f"HAProxy, `maxconn {OPEN_MAX}`", address, seconds=15))
        with ringway(example, {"a": backend}, QUEUE) as (address, admin):
            p99, rate = asyncio.run(flood(f"ringway, `{QUEUE}`", address, seconds=15))
            example.show_status(admin)
    # With four workers, a fifth request would wait unseen in the kernel.
    with gunicorn(example, "a", 2 * OPEN_MAX) as a, gunicorn(example, "b", 2 * OPEN_MAX) as b:
        backends = {"a": a, "b": b}
        settings = f"failover: true, queue: {{ open_max: {OPEN_MAX}, time: 10s }}"
        with ringway(example, backends, settings) as (address, admin):
            asyncio.run(flood("ringway, before gunicorn with spare workers", address, seconds=5))
            asyncio.run(kill_full_backend(example, address, admin, backends))
    for name in backends:
        log = (example.directory / f"{name}.requests").read_text()
        most = max(itertools.accumulate(1 if sign == "+" else -1 for sign in log))
        say(f"Backend {name} has had at most {most} requests at a time.")
        expect("the most open requests", most, OPEN_MAX)
    expect("the neighbours' p99 is at most three service times", p99 <= 3 * SERVICE_SECONDS, True)
    expect("the throughput is within 5 % of HAProxy's", rate >= 0.95 * peer_rate, True)
    return ""


@contextlib.contextmanager
def gunicorn(example: Example, name: str, workers: int) -> Iterator[str]:
    address = free_address()
    options = [f"--bind={address}", f"--workers={workers}", f"--env=NAME={name}", f"--pythonpath={HERE}"]
    with running(example, address, ["/usr/bin/python3", "-B", "-m", "gunicorn", *options, "application"]):
        example.wait_until("all workers run", lambda: example.log(address).count("Booting worker") == workers)
        yield address


@contextlib.contextmanager
def ringway(example: Example, backends: dict[str, str], settings: str) -> Iterator[tuple[str, str]]:
    address, admin, file = free_address(), free_address(), example.directory / "proxy.yaml"
    file.write_text(
        f"listen: {{ data: '{address}', admin: '{admin}' }}\nedge: {{ workers: 2 }}\n"
        f"routes: [{{ key: {{ target: true }} }}]\nbackends: {{ list: {backends}, {settings} }}\n"
    )
    with running(example, address, [example.ringway, "proxy", str(file)]):
        yield address, f"http://{admin}"


async def flood(name: str, address: str, seconds: int) -> tuple[float, float]:
    """Returns the neighbours' p99, and the requests of all keys per second."""
    dice, start = random.Random(1), time.monotonic()
    backends: list[str | None] = []

    async def loud_client() -> None:
        async with connection(address) as ask:
            while time.monotonic() < start + seconds:
                backends.append(await ask("/loud"))

    async def neighbour(key: int) -> float:
        await asyncio.sleep(dice.uniform(0.5, seconds))
        began = time.monotonic()
        backends.append(await post(address, f"/{key}"))
        return time.monotonic() - began

    loud = asyncio.gather(*(loud_client() for _ in range(FLOOD)))
    times = sorted(await asyncio.gather(*map(neighbour, range(seconds * NEIGHBOURS_PER_SECOND))))
    await loud
    p99, rate = times[len(times) * 99 // 100], len(backends) / (time.monotonic() - start)
    say(f"| {name} | {1000 * p99:.0f} ms | {backends.count(None)} | {rate:.0f} |")
    expect("failed requests", backends.count(None), 0)
    return p99, rate


async def kill_full_backend(example: Example, address: str, admin: str, backends: dict[str, str]) -> None:
    owner, waiting = str(await post(address, "/loud")), 0
    requests = asyncio.gather(*(post(address, "/loud") for _ in range(WAITING + 200)))
    while waiting < WAITING and not requests.done():
        await asyncio.sleep(0.05)
        gauges = re.findall(r"ringway_queue_waiting_requests{.*} (\d+)", get(f"{admin}/metrics")[1])
        waiting = sum(map(int, gauges))
    kill(example, backends[owner])
    counts = Counter(await requests)
    moved = counts.total() - counts[owner] - counts[None]
    say(f"{owner} is killed with {waiting} waiting POSTs: {moved} reach the next owner, and {counts[None]} fail.")
    expect(f"at least {WAITING} requests have waited", waiting >= WAITING, True)
    # The listener closes with the last worker, so each place can lose a second request.
    expect("only requests that were sent fail", counts[None] <= 2 * OPEN_MAX, True)


async def post(address: str, path: str) -> str | None:
    async with connection(address) as ask:
        return await ask(path, "POST")


main(steps)
