"""`cargo xtask long store-speed [PART...]`: the figures of benches/store-moves.md.

PART is small, large, latency, hop, path or scale. A missed target is printed, and does not fail the run.
"""

import os
import random
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from common import Example, Failure, expect, free_address, say
from pool import Load, Pool, processes, stop
from stores import MOVE_SECONDS_MAX, Nginx, Store, listens, rclone, start_nginx

ROUNDS = 3
SMALL_BYTES = 1_000
SMALL_COUNT = 2_000
LARGE_BYTES = 128 << 20
LARGE_COUNT = 32
VALUES_PER_DIRECTORY = 1_000
# By default, rclone begins a WebDAV request only every 10 ms, and has four transfers.
RCLONE_TUNED = ["--webdav-pacer-min-sleep", "0", "--transfers", "16"]
LATENCY_COUNT = 20_000
QUIET_SECONDS = 10
MIX = ["--keys", "10000", "--value-bytes", str(SMALL_BYTES), "--read-ratio", "0.9"]
HOP_ROUNDS = 9
# The rate and the share of reads.
HOP_LOADS = {"GET": ("10000", "1"), "PUT": ("2000", "0")}
# nginx gets as many workers as a companion takes.
COMPANION_WORKERS_MAX = 4
SCALE_COUNTS = [100_000, 1_000_000]
MEMORY_MIB_MAX = 100

NGINX_HOP = """
daemon off; master_process off; user root; pid nginx.pid;
events {{ worker_connections 1000; }}
http {{
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path unused; uwsgi_temp_path unused;
  scgi_temp_path unused;
  proxy_http_version 1.1; proxy_set_header Connection ""; keepalive_requests 1000000;
  upstream store {{ {servers} keepalive 64; keepalive_requests 1000000; }}
  server {{ listen {address} reuseport; location / {{ proxy_pass http://store; }} }}
}}
"""


class Front(NamedTuple):
    """The processes between the clients and the stores."""

    name: str
    url: str
    ids: list[int]


class Pair:
    """Two nginx servers. The first one founds the pool and has all values. A join moves half of them."""

    def __init__(self, example: Example, count: int, value_bytes: int) -> None:
        self.example = example
        self.count = count
        self.value_bytes = value_bytes
        self.first = Nginx(example, "blob-1")
        self.second = Nginx(example, "blob-2")
        self.first.wait_until_ready()
        self.second.wait_until_ready()
        self.pool = Pool(example, [self.first], 1, ["--delete-after", "0s"])
        content = random.randbytes(value_bytes)
        for number in range(count):
            directory = f"{self.first.data}/values/{number // VALUES_PER_DIRECTORY}"
            if number % VALUES_PER_DIRECTORY == 0:
                os.makedirs(directory)
            with open(f"{directory}/{number}", "wb") as file:
                file.write(content)
        os.sync()

    def warm_up(self) -> None:
        """A virtual machine writes slowly to memory that it has never used. The first mover would pay for that."""
        os.sync()
        with tempfile.TemporaryFile(dir=self.example.directory) as file:
            for _ in range(self.count * self.value_bytes >> 20):
                file.write(bytes(1 << 20))

    def join(self) -> float:
        """Returns the seconds from the announcement until the proxy knows that nothing is left."""
        self.pool.join(self.second)
        self.pool.wait_for_announcement(self.second.name)
        began = time.monotonic()
        self.pool.settle()
        return time.monotonic() - began

    def count_moved(self) -> int:
        kept, moved = values_of(self.first), values_of(self.second)
        expect("the values at both stores", len(kept & moved), 0)
        expect("the values at any store", len(kept | moved), self.count)
        expect("values have moved", bool(moved), True)
        return len(moved)

    def rclone_move(self, source: Store, target: Store, *options: str) -> float:
        """Moves the values of the source to the target, which has none, and returns the seconds."""
        count = len(values_of(source))
        self.warm_up()
        places = [f":webdav,url='http://{source.address}':values", f":webdav,url='http://{target.address}':values"]
        began = time.monotonic()
        rclone("move", *options, *places)
        seconds = time.monotonic() - began
        expect("the values at rclone's source and target", (len(values_of(source)), len(values_of(target))), (0, count))
        return seconds


def small() -> None:
    rates = beside_rclone(SMALL_COUNT, SMALL_BYTES)
    for name, rounds in rates.items():
        say(f"| {name} | {spread(rounds)} values/s |")
    ratio = paired_ratio(rates["ringway"], rates["rclone"])
    judge(f"ringway moves {ratio:.2f} times as many small values as rclone; the target is 2", ratio >= 2)


def large() -> None:
    rates = beside_rclone(LARGE_COUNT, LARGE_BYTES)
    for name, rounds in rates.items():
        say(f"| {name} | {spread([rate * LARGE_BYTES / 1e6 for rate in rounds])} MB/s |")
    ratio = paired_ratio(rates["ringway"], rates["rclone"])
    judge(f"ringway moves {ratio:.2f} times as many bytes as rclone; the target is 1", ratio >= 1)


def beside_rclone(count: int, value_bytes: int) -> dict[str, list[float]]:
    """The values per second of each round. rclone moves the values that ringway has moved, back and forth."""
    rates: dict[str, list[float]] = {"ringway": [], "rclone": [], "rclone, tuned": []}
    for _ in range(ROUNDS):
        with processes("rclone") as example:
            pair = Pair(example, count, value_bytes)
            pair.warm_up()
            seconds = {"ringway": pair.join()}
            moved = pair.count_moved()
            for name in pair.pool.stores:
                pair.pool.kill_companion(name)
            (pair.first.data / "values").rename(pair.first.directory / "kept")
            seconds["rclone"] = pair.rclone_move(pair.second, pair.first)
            seconds["rclone, tuned"] = pair.rclone_move(pair.first, pair.second, *RCLONE_TUNED)
        say(f"{moved} values: " + "; ".join(f"{name} {took:.2f} s" for name, took in seconds.items()))
        for name, took in seconds.items():
            rates[name].append(moved / took)
    return rates


def latency() -> None:
    with processes("latency") as example:
        pair = Pair(example, LATENCY_COUNT, SMALL_BYTES)
        pool = pair.pool
        targets = [f"{pool.urls[0]}/load/{{key}}"]
        without_errors(Load(example, targets, *MIX, "--preload", "--duration", "1s").result())
        pair.join()
        highest = highest_rate(example, targets)
        options = [*MIX, "--rate", str(round(highest / 3))]
        say(f"the highest rate is {highest:,.0f} requests/s")
        p99s: dict[str, list[float]] = {"quiet": [], "in a move": []}
        for command in ["drain", "activate"] * 2:
            os.sync()
            quiet = without_errors(Load(example, targets, *options, "--duration", f"{QUIET_SECONDS}s").result())
            pool.run_command(command, pair.second.name)
            pool.wait_until("the move begins", lambda: not pool.view()["is_settled"])
            began = time.monotonic()
            load = Load(example, targets, *options, "--duration", f"{MOVE_SECONDS_MAX}s")
            pool.settle()
            seconds = time.monotonic() - began
            moving = without_errors(load.interrupt())
            say(f"quiet: {quiet['latency_ms']}\n{command}, {seconds:.1f} s: {moving['latency_ms']}")
            p99s["quiet"].append(quiet["latency_ms"]["p99"])
            p99s["in a move"].append(moving["latency_ms"]["p99"])
    for name, rounds in p99s.items():
        say(f"| {name} | p99 {spread(rounds, 2)} ms |")
    ratio = paired_ratio(p99s["in a move"], p99s["quiet"])
    judge(f"the p99 in a move is {ratio:.2f} times the quiet one; the target is 2", ratio <= 2)


def highest_rate(example: Example, targets: list[str]) -> float:
    """Raises the rate by a quarter, until the pool serves less than 90 % of it twice in a row."""
    rate = 2_000.0
    highest = 0.0
    shortfalls = 0
    while shortfalls < 2:
        options = [*MIX, "--rate", f"{rate:.0f}", "--duration", "2s", "--connections", "128", "--max-error-rate", "1"]
        served = Load(example, targets, *options).result()["ok_per_second"]
        highest = max(highest, served)
        shortfalls = shortfalls + 1 if served < 0.9 * rate else 0
        rate *= 1.25
    return highest


def hop() -> None:
    with processes("hop") as example:
        store = Nginx(example, "blob-1")
        store.wait_until_ready()
        pool = Pool(example, [store], 1, [])
        stop(example, "proxy-1", signal.SIGKILL)
        ours = Front("the companion", f"http://{pool.addresses[store.name]}", [pool.companion_id(store.name)])
        compare_fronts(example, ours, start_nginx_front(example, f"server {store.address};"))


def path() -> None:
    with processes("path") as example:
        stores: list[Store] = [Nginx(example, f"blob-{number}") for number in [1, 2, 3]]
        for store in stores:
            store.wait_until_ready()
        pool = Pool(example, stores, 1, [])
        ids = [example.processes["proxy-1"].pid, *map(pool.companion_id, pool.stores)]
        servers = "hash $uri consistent; " + " ".join(f"server {store.address};" for store in stores)
        ours = Front("a proxy with companions", pool.urls[0], ids)
        compare_fronts(example, ours, start_nginx_front(example, servers))


def start_nginx_front(example: Example, servers: str) -> Front:
    address = free_address()
    workers = [f"hop-{number}" for number in range(min(len(os.sched_getaffinity(0)), COMPANION_WORKERS_MAX))]
    for name in workers:
        (example.directory / name).mkdir()
        start_nginx(example, name, example.directory / name, NGINX_HOP.format(servers=servers, address=address))
    example.wait_until("nginx listens", lambda: listens(address))
    return Front("nginx", f"http://{address}", [example.processes[name].pid for name in workers])


def compare_fronts(example: Example, ours: Front, nginx: Front) -> None:
    keys = ["--keys", "1000", "--value-bytes", str(SMALL_BYTES), "--connections", "32", "--duration", "1s"]
    fronts = [ours, nginx]
    for front in fronts:
        without_errors(Load(example, [f"{front.url}/load/{{key}}"], *keys, "--preload").result())
    for method, (rate, read_ratio) in HOP_LOADS.items():
        options = [*keys, "--rate", rate, "--read-ratio", read_ratio]
        costs: dict[str, list[float]] = {front.name: [] for front in fronts}
        for _ in range(HOP_ROUNDS):
            for front in random.sample(fronts, len(fronts)):
                before = sum(map(cpu_nanoseconds, front.ids))
                load = Load(example, [f"{front.url}/load/{{key}}"], *options)
                requests = without_errors(load.result())["requests"]
                costs[front.name].append((sum(map(cpu_nanoseconds, front.ids)) - before) / requests / 1000)
        for name, rounds in costs.items():
            say(f"| {method}, {name} | {spread(rounds, 1)} µs |")
        ratio = paired_ratio(costs[ours.name], costs[nginx.name])
        judge(f"a {method} costs {ours.name} {ratio:.2f} times nginx's CPU time; the target is 1", ratio <= 1)


def scale() -> None:
    rates = []
    peaks = []
    for count in SCALE_COUNTS:
        with processes("scale") as example:
            pair = Pair(example, count, SMALL_BYTES)
            seconds = pair.join()
            source, target = (peak_mebibytes(pair.pool.companion_id(name)) for name in pair.pool.stores)
            moved = pair.count_moved()
        memory = f"source {source:.1f} MiB | target {target:.1f} MiB"
        say(f"| {count:,} values | {moved:,} moved | {seconds:.1f} s | {moved / seconds:,.0f} values/s | {memory} |")
        rates.append(moved / seconds)
        peaks += [source, target]
    ratio = rates[0] / rates[-1]
    judge(f"a value of the larger move takes {ratio:.2f} times as long; up to 1.25 is in proportion", ratio <= 1.25)
    judge(f"a companion has at most {max(peaks):.1f} MiB; the target is {MEMORY_MIB_MAX}", max(peaks) < MEMORY_MIB_MAX)


def values_of(store: Store) -> set[str]:
    return {path for path in store.paths() if path.startswith("values/")}


def without_errors(result: Any) -> Any:
    expect("the errors of the load", result["errors_by_kind"], {})
    return result


def cpu_nanoseconds(process: int) -> int:
    """Reads the clock of clock_getcpuclockid(3) on Linux, which counts all threads."""
    return time.clock_gettime_ns(~process << 3 | 2)


def peak_mebibytes(process: int) -> float:
    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process}/status").read_text())
    return int(kibibytes) / 1024


def paired_ratio(dividends: list[float], divisors: list[float]) -> float:
    return statistics.median(dividend / divisor for dividend, divisor in zip(dividends, divisors))


def spread(rounds: list[float], digits: int = 0) -> str:
    return f"{statistics.median(rounds):,.{digits}f} ({min(rounds):,.{digits}f} to {max(rounds):,.{digits}f})"


def judge(text: str, is_met: bool) -> None:
    say(f"{'met' if is_met else 'MISSED'}: {text}")


def main(words: list[str]) -> None:
    parts: dict[str, Callable[[], None]] = {part.__name__: part for part in [small, large, latency, hop, path, scale]}
    if not set(words) <= set(parts):
        sys.exit(__doc__)
    for name in words or parts:
        say(f"\n{name}, at a load average of {os.getloadavg()[0]:.1f}")
        parts[name]()


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except Failure as failure:
        sys.exit(f"error: {failure}")
