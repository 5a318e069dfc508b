#!/usr/bin/env python3
"""Starts an origin, eight nginx caches and a proxy for scenario.yaml. `ringway load` ends them after the run.

PROXY is spread, hash or haproxy. The origin and the caches listen on the nine ports from PORT + 10.
"""

import asyncio
import contextlib
import getpass
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

START_SECONDS_MAX = 120

NGINX = """
daemon off; master_process off; user {user}; pid nginx.pid; error_log stderr emerg;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  upstream origin {{ server {origin}; keepalive 256; }}
  proxy_http_version 1.1; proxy_set_header Connection ""; keepalive_requests 1000000;
  {caches}
}}
"""
# A full zone evicts its least recently used page at once, while `max_size` is applied only every few seconds.
# The subrequest gives each response a service time. Without one, bounded load would see no open requests.
CACHE = """
  proxy_cache_path {name} keys_zone={name}:32k;
  server {{
    listen {address};
    add_header X-Server {name};
    location / {{ auth_request /work; proxy_pass http://origin; proxy_cache {name}; proxy_cache_valid 1h; }}
    location = /work {{ proxy_pass http://origin; }}
  }}
"""
RINGWAY = """
listen: {{ data: "{address}", admin: "127.0.0.1:0" }}
edge: {{ workers: 2 }}
routes: [{{ key: {{ target: true }}, spread: {spread} }}]
backends: {{ list: {caches}, failover: true }}  # any cache can fetch any page
"""
HAPROXY = """
global
  maxconn 1000
listen backends
  mode http
  bind {address}
  timeout connect 5s
  timeout client 30s
  timeout server 30s
  balance uri
  hash-type consistent
  hash-balance-factor {factor}
"""


class Origin:
    """Counts the pages that the caches fetch, and delays the requests for /work."""

    def __init__(self, service_seconds: float) -> None:
        self.service_seconds = service_seconds
        self.fetches = 0

    async def listen(self, address: str) -> asyncio.AbstractServer:
        return await asyncio.start_server(self.converse, *address.split(":"), backlog=1024)

    async def converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError, asyncio.CancelledError):
            while request := await reader.readuntil(b"\r\n\r\n"):
                if request.startswith(b"GET /work "):
                    await asyncio.sleep(self.service_seconds)
                else:
                    self.fetches += 1
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


def nginx(directory: Path, origin: str, caches: dict[str, str]) -> list[str]:
    """Like the next two functions, writes a configuration and returns the command that runs it."""
    servers = "".join(CACHE.format(name=name, address=address) for name, address in caches.items())
    (directory / "nginx.conf").write_text(NGINX.format(user=getpass.getuser(), origin=origin, caches=servers))
    return [find("nginx"), "-p", str(directory), "-e", "stderr", "-c", "nginx.conf"]


def ringway(file: Path, address: str, caches: dict[str, str], spreads: bool) -> list[str]:
    file.write_text(RINGWAY.format(address=address, caches=caches, spread=str(spreads).lower()))
    return [os.environ.get("RINGWAY") or "ringway", "proxy", str(file)]


def haproxy(file: Path, address: str, backends: dict[str, str], factor: int) -> list[str]:
    servers = "".join(f"  server {name} {backend} weight 100\n" for name, backend in backends.items())
    file.write_text(HAPROXY.format(address=address, factor=factor) + servers)
    return [find("haproxy"), "-f", str(file)]


def find(name: str) -> str:
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    return program or sys.exit(f"{name} is not on the PATH. On Debian or Ubuntu: apt install {name}")


def listens(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def launch(address: str, command: list[str]) -> None:
    if listens(address):
        sys.exit(f"{address} is in use; choose other ports with the variable PORT")
    process, deadline = subprocess.Popen(command), time.monotonic() + START_SECONDS_MAX
    while not listens(address):
        if process.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"{command[0]} did not start")
        time.sleep(0.05)


def start() -> None:
    directory = Path(os.environ.get("RUN_DIR") or sys.exit("run this through `ringway load --scenario scenario.yaml`"))
    proxy, port = os.environ.get("PROXY") or "spread", int(os.environ.get("PORT") or 18080)
    if proxy not in ("spread", "hash", "haproxy"):
        sys.exit(f"PROXY is {proxy}; choose spread, hash or haproxy")
    address, origin, file = f"127.0.0.1:{port}", f"127.0.0.1:{port + 10}", directory / "proxy.conf"
    caches = {f"c{number}": f"127.0.0.1:{port + 10 + number}" for number in range(1, 9)}
    launch(origin, [sys.executable, __file__, origin])
    launch(caches["c8"], nginx(directory, origin, caches))
    if proxy == "haproxy":
        launch(address, haproxy(file, address, caches, factor=125))
    else:
        launch(address, ringway(file, address, caches, spreads=proxy == "spread"))


async def serve_origin(address: str) -> None:
    await (await Origin(service_seconds=0.025).listen(address)).serve_forever()


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(serve_origin(sys.argv[1]))
    else:
        start()
