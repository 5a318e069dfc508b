"""`cargo xtask long exchanges`: what works directly and through HAProxy must work through a restarting ringway."""

import contextlib
import getpass
import http.client
import itertools
import json
import os
import random
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from common import Example, expect, free_address, main, output_of, say
from fleet import find
from harness import running

HERE = Path(__file__).resolve().parent
BACKENDS = ["node", "uvicorn", "gunicorn", "nginx"]
# `large` is more than the kernels take. At the slow rates it outlasts every default timeout, and `edge.drain_time`.
FILES = {"empty": 0, "small": 30_000, "medium": 1_000_000, "large": 7_000_000}
RESTART_INTERVAL_SECONDS = 25
SLOW_SECONDS_MAX = 400
FAST_SECONDS_MAX = 30
NUMBERS = itertools.count()

NGINX = """daemon off; pid nginx.pid; user {user}; events {{}}
http {{
  access_log off; client_max_body_size 0;
  client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  server {{
    listen {address};
    location /nginx/files/ {{ alias files/; }}
    location /nginx/store/ {{ root .; dav_methods PUT; }}
    location /nginx/refuse/ {{ return 401 no; }}
    location /nginx/crash/ {{ return 500 no; }}
  }}
}}
"""
# The timeouts are those of Debian's file.
HAPROXY = """defaults
  mode http
  timeout connect 5s
  timeout client 50s
  timeout server 50s
frontend clients
  bind {address}
  use_backend %[path,word(1,/)]
"""


@dataclass(frozen=True)
class Exchange:
    backend: str
    client: str
    version: int
    # files: a download. store: an upload. sip: the backend reads slowly. accept: it responds first.
    action: str
    file: str
    bytes_per_second: int = 0

    def is_slow(self) -> bool:
        return self.file == "large" and (self.bytes_per_second > 0 or self.action == "sip")


def exchanges() -> Iterator[Exchange]:
    for backend, client, version in itertools.product(BACKENDS, ["curl", "node"], [1, 2]):
        for action, file in ("files", "small"), ("files", "large"), ("store", "empty"), ("store", "large"):
            yield Exchange(backend, client, version, action, file)
        yield Exchange(backend, client, version, "files", "large", 100_000 if client == "curl" else 32_000)
        yield Exchange(backend, client, version, "store", "large", 100_000)
        if backend == "node":
            yield Exchange(backend, client, version, "sip", "large")
            for file, rate in ("small", 0), ("large", 0), ("medium", 500_000), ("large", 100_000):
                yield Exchange(backend, client, version, "accept", file, rate)


def steps(example: Example) -> str:
    (example.directory / "files").mkdir()
    for name, size in FILES.items():
        (example.directory / "files" / name).write_bytes(random.Random(size).randbytes(size))
    with contextlib.ExitStack() as servers:
        backends = {name: servers.enter_context(backend(example, name)) for name in BACKENDS}
        peer = servers.enter_context(haproxy(example, backends))
        own, admin = servers.enter_context(ringway(example, backends))
        ways = {"direct": backends, "HAProxy": dict.fromkeys(BACKENDS, peer), "ringway": dict.fromkeys(BACKENDS, own)}
        problems = compare(example, ways, admin)
        for name, way in itertools.product(BACKENDS, ways):
            failed = failed_posts_after_errors(name, ways[way][name])
            say(f"{name}, {way}: {failed} of 200 POSTs after an error have failed")
            problems += [f"{name}: POSTs after an error"] * (way == "ringway" and failed > 0)
    expect("the exchanges that fail only through ringway", problems, [])
    return ""


def compare(example: Example, ways: dict[str, dict[str, str]], admin: str) -> list[str]:
    """Runs all slow exchanges at once, and meanwhile repeats the others. Returns what fails only through ringway."""
    faults: dict[tuple[Exchange, str], str] = {}
    counts: Counter[str] = Counter()

    def run(exchange: Exchange, way: str) -> None:
        counts[way] += 1
        # The backends speak HTTP/1.1.
        version = 1 if way == "direct" else exchange.version
        if fault := fault_of(example.directory, exchange, ways[way][exchange.backend], version):
            faults[exchange, way] = fault
            say(f"{way}: {exchange}: {fault}")

    def run_fast(way: str) -> None:
        for exchange in fast:
            run(exchange, way)

    slow = [(exchange, way) for exchange in exchanges() if exchange.is_slow() for way in ways]
    fast = [exchange for exchange in exchanges() if not exchange.is_slow()]
    restarts = 0
    with ThreadPoolExecutor(len(slow) + 1) as threads:
        for result in [threads.submit(run_fast, way) for way in ways]:
            result.result()
        pending = [threads.submit(run, *pair) for pair in slow]
        next_restart = time.monotonic() + RESTART_INTERVAL_SECONDS
        for exchange in itertools.cycle(fast):
            if all(result.done() for result in pending):
                break
            if time.monotonic() > next_restart:
                pending.append(threads.submit(output_of, example.ringway, "restart", "--admin", admin))
                next_restart += RESTART_INTERVAL_SECONDS
                restarts += 1
            run(exchange, "ringway")
        for result in pending:
            result.result()
    for way in ways:
        say(f"{way}: {counts[way]} exchanges; {sum(way == it for _, it in faults)} kinds have failed")
    say(f"ringway has had {restarts} hot restarts.")
    compared = [it for it in exchanges() if (it, "direct") not in faults and (it, "HAProxy") not in faults]
    expect("most exchanges work directly and through HAProxy", len(compared) > 0.8 * len(list(exchanges())), True)
    return [str(exchange) for exchange in compared if (exchange, "ringway") in faults]


def fault_of(directory: Path, exchange: Exchange, address: str, version: int) -> str | None:
    """Runs one exchange. Returns what has gone wrong."""
    source = directory / "files" / exchange.file
    is_upload = exchange.action != "files"
    name = f"body-{next(NUMBERS)}"
    url = f"http://{address}/{exchange.backend}/{exchange.action}/{name if is_upload else exchange.file}"
    output = directory / name
    rate = str(exchange.bytes_per_second)
    if exchange.client == "curl":
        command = ["curl", "--silent", "--show-error", "--noproxy", "*", "--write-out", "%{http_code}"]
        command += ["--output", str(output), "--limit-rate", rate, url]
        command += ["--http2-prior-knowledge"] * (version == 2) + ["--upload-file", str(source)] * is_upload
    else:
        request = ["PUT", url, str(source)] if is_upload else ["GET", url, "-"]
        command = ["node", str(HERE / "client.js"), str(version), *request, rate, str(output)]
    seconds_max = SLOW_SECONDS_MAX if exchange.is_slow() else FAST_SECONDS_MAX
    try:
        client = subprocess.run(command, capture_output=True, text=True, timeout=seconds_max)
    except subprocess.TimeoutExpired:
        return "the client hangs"
    # curl 7.88 reports a framing error if its upload ends the last stream after a GOAWAY, also in a reload of HAProxy.
    is_curls_goaway_bug = exchange.action == "accept" and client.returncode == 16
    if (client.returncode != 0 and not is_curls_goaway_bug) or not client.stdout.startswith("20"):
        return f"status {client.stdout.strip()}, exit code {client.returncode}: {client.stderr.strip()}"
    result = directory / exchange.backend / "store" / name if is_upload else output
    # After an early response, the backend may still be reading.
    deadline = time.monotonic() + 10
    while not result.exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    body = result.read_bytes() if result.exists() else None
    result.unlink(missing_ok=True)
    output.unlink(missing_ok=True)
    if body is None:
        return "the client has got a success, and the body is lost"
    return None if body == source.read_bytes() else f"a wrong body of {len(body)} bytes"


def failed_posts_after_errors(name: str, address: str) -> int:
    """One client causes an error, and another one sends a POST right after it. The proxy may repeat no POST."""

    def post(action: str, size: int) -> int | None:
        with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
            with contextlib.suppress(OSError, http.client.HTTPException):
                connection.request("POST", f"/{name}/{action}/order", bytes(size))
                return connection.getresponse().status
        return None

    # nginx stores no POST.
    expected = post("store", 2)
    failed = 0
    for action, size in [("crash", 0), ("refuse", 100_000)] * 100:
        post(action, size)
        failed += post("store", 2) != expected
    return failed


@contextlib.contextmanager
def backend(example: Example, name: str) -> Iterator[str]:
    (example.directory / name / "store").mkdir(parents=True)
    address = free_address()
    host, port = address.split(":")
    (example.directory / "nginx.conf").write_text(NGINX.format(user=getpass.getuser(), address=address))
    python = ["/usr/bin/python3", "-B", "-m", name]
    commands = {
        "node": ["node", str(HERE / "backend.js"), address],
        "uvicorn": [*python, f"--host={host}", f"--port={port}", f"--app-dir={HERE}", "applications:asgi"],
        "gunicorn": [*python, f"--bind={address}", "--threads=64", f"--pythonpath={HERE}", "applications:wsgi"],
        "nginx": [find("nginx"), "-p", str(example.directory), "-e", "stderr", "-c", "nginx.conf"],
    }
    with running(example, address, commands[name]):
        yield address


@contextlib.contextmanager
def haproxy(example: Example, backends: dict[str, str]) -> Iterator[str]:
    address = free_address()
    sections = "".join(f"backend {name}\n  server one {backend}\n" for name, backend in backends.items())
    (example.directory / "haproxy.cfg").write_text(HAPROXY.format(address=address) + sections)
    with running(example, address, [find("haproxy"), "-f", "haproxy.cfg"]):
        yield address


@contextlib.contextmanager
def ringway(example: Example, backends: dict[str, str]) -> Iterator[tuple[str, str]]:
    """A proxy with all defaults. Gives its address and that of its admin listener."""
    settings = {
        "listen": {"data": "127.0.0.1:0", "admin": "127.0.0.1:0"},
        "pools": {name: [address] for name, address in backends.items()},
        "routes": [{"match": {"path": f"/{name}/**"}, "pool": name} for name in backends],
    }
    (example.directory / "proxy.yaml").write_text(json.dumps(settings))
    ready = example.start_ringway("proxy", "proxy", "proxy.yaml")
    try:
        yield ready["url"].removeprefix("http://"), ready["admin"]
    finally:
        # The serving process is no child. Its stop also ends the old processes.
        os.kill(json.loads((example.directory / "proxy.json").read_text())["pid"], signal.SIGTERM)


if __name__ == "__main__":
    main(steps)
