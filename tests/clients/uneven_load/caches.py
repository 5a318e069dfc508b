"""`cargo xtask long hot-keys`: the load and the hit rate of eight nginx caches behind ringway, HAProxy and Envoy."""

import asyncio
import contextlib
import json
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import fleet
from common import Example, expect, free_address, main, say
from harness import connection, running

CACHES = 8
KEYS = 10_000
# The first phase only fills the caches.
PHASES = 3
PHASE_REQUESTS = 5_000
# Sets the service time, so that the open requests are at the caches and not in the client.
RATE = 2_500
CHANGING = "a changing key with 30 %"
# The workload, its exponent, the open requests for each cache, and whether the other proxies run.
CASES = [
    ("Zipf 1.0", 1.0, 2, False),
    ("Zipf 1.0", 1.0, 16, True),
    ("Zipf 1.2", 1.2, 2, True),
    ("Zipf 1.2", 1.2, 16, False),
    (CHANGING, 1.0, 2, True),
    (CHANGING, 1.0, 16, False),
]

Proxy = Callable[[Path, str, dict[str, str]], list[str]]
HASH: Proxy = partial(fleet.ringway, spreads=False)
SPREAD: Proxy = partial(fleet.ringway, spreads=True)


@dataclass
class Result:
    # Busiest ÷ mean, in the worst phase.
    imbalance: float
    hit_percent: float
    places: set[tuple[int, str | None]]


def steps(example: Example) -> str:
    missed, plain = [], {}
    say("| keys | open | proxy | busiest ÷ mean | hit rate |\n|---|---|---|---|---|")
    for workload, exponent, open_requests, has_peers in CASES:
        phases = draw(exponent, hot_share=0.3 if workload == CHANGING else 0)

        def row(name: str, *proxies: Proxy) -> Result:
            result = measure(example, list(proxies), phases, open_requests)
            say(f"| {workload} | {open_requests} | {name} | {result.imbalance:.2f} | {result.hit_percent:.1f} % |")
            return result

        if workload not in plain:
            plain[workload] = row("plain hash", HASH)
        for result in row("`spread`", SPREAD), row("`spread`, two proxies", SPREAD, SPREAD):
            is_even = result.imbalance <= (1.3 if workload == CHANGING else 1.15)
            if not is_even or result.hit_percent < plain[workload].hit_percent - 1:
                missed.append((workload, open_requests))
        for name, peer in [("HAProxy", fleet.haproxy), ("Envoy", envoy)] if has_peers else []:
            for factor in 110, 125, 200:
                row(f"{name}, factor {factor}", partial(peer, factor=factor))
    owners, places = (measure(example, [proxy], draw(0, 0)[:2], 16).places for proxy in (HASH, SPREAD))
    say(f"\nOf {len(owners)} evenly used keys, {len(places - owners)} have left their owners.")
    expect("evenly used keys at other caches", places - owners, set())
    expect("cases that miss the goal", missed, [])
    return ""


def draw(exponent: float, hot_share: float) -> list[list[int]]:
    """The keys of each phase. Each phase has another hot key."""
    dice, weights = random.Random(1), [rank**-exponent for rank in range(1, KEYS + 1)]
    phases = [dice.choices(range(KEYS), weights, k=PHASE_REQUESTS) for _ in range(PHASES)]
    return [[KEYS + at if dice.random() < hot_share else key for key in keys] for at, keys in enumerate(phases)]


def measure(example: Example, proxies: list[Proxy], phases: list[list[int]], open_requests: int) -> Result:
    origin, addresses = free_address(), [free_address() for _ in proxies]
    caches = {f"c{number}": free_address() for number in range(1, CACHES + 1)}
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        stack.enter_context(running(example, caches["c1"], fleet.nginx(directory, origin, caches)))
        for number, (proxy, address) in enumerate(zip(proxies, addresses)):
            stack.enter_context(running(example, address, proxy(directory / f"{number}.yaml", address, caches)))
        return asyncio.run(load(origin, addresses * (open_requests * CACHES // len(proxies)), phases))


async def load(origin_address: str, clients: list[str], phases: list[list[int]]) -> Result:
    async def client(address: str, keys: Iterator[int]) -> list[tuple[int, str | None]]:
        async with connection(address) as ask:
            return [(key, await ask(f"/pages/{key}")) for key in keys]

    origin = fleet.Origin(service_seconds=len(clients) / RATE)
    busiest, fetches, places = [], [], set()
    with contextlib.closing(await origin.listen(origin_address)):
        for keys in map(iter, phases):
            served = [it for part in await asyncio.gather(*(client(to, keys) for to in clients)) for it in part]
            counts = Counter(cache for _, cache in served)
            expect("failed requests", counts[None], 0)
            busiest.append(max(counts.values()))
            fetches.append(origin.fetches)
            places.update(served)
    misses = (fetches[-1] - fetches[0]) / (PHASE_REQUESTS * (len(phases) - 1))
    return Result(max(busiest[1:]) * CACHES / PHASE_REQUESTS, 100 * (1 - misses), places)


def envoy(file: Path, address: str, backends: dict[str, str], factor: int) -> list[str]:
    def at(address: str) -> dict[str, object]:
        host, port = address.split(":")
        return {"address": {"socket_address": {"address": host, "port_value": int(port)}}}

    def typed(kind: str, **settings: object) -> dict[str, object]:
        name = f"type.googleapis.com/envoy.extensions.filters.{kind}"
        return {"name": kind, "typed_config": {"@type": name, **settings}}

    action = {"cluster": "caches", "hash_policy": [{"header": {"header_name": ":path"}}]}
    host = {"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": action}]}
    http = typed(
        "network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="clients",
        route_config={"virtual_hosts": [host]},
        http_filters=[typed("http.router.v3.Router")],
    )
    endpoints = [
        {"endpoint": at(backend), "metadata": {"filter_metadata": {"envoy.lb": {"hash_key": name}}}}
        for name, backend in backends.items()
    ]
    hashing = {"hash_balance_factor": factor}
    cluster = {
        "name": "caches",
        "lb_policy": "RING_HASH",
        "common_lb_config": {"consistent_hashing_lb_config": hashing},
        "load_assignment": {"cluster_name": "caches", "endpoints": [{"lb_endpoints": endpoints}]},
    }
    listener = {**at(address), "filter_chains": [{"filters": [http]}]}
    file.write_text(json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}}))
    return ["envoy", "--config-path", str(file), "--concurrency", "2", "--disable-hot-restart", "--log-level", "error"]


main(steps)
