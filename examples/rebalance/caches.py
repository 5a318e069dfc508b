#!/usr/bin/env python3
"""The commands of caches.yaml. Usage: caches.py start | restart NAME | join NAME

PROXY chooses ringway or haproxy, and SLOW_START the time of its slow start. The origin and the caches listen on the
seven ports from PORT + 10. `ringway load` ends the processes after the run.
"""

import getpass
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

SCRIPT = Path(__file__).resolve()
PROXY = os.environ.get("PROXY") or "ringway"
SLOW_START = os.environ.get("SLOW_START") or "40s"
PORT = int(os.environ.get("PORT") or 18080)
ADMIN = f"127.0.0.1:{os.environ.get('ADMIN_PORT') or 18081}"
ORIGIN_PORT = PORT + 10
CACHES = {f"c{number}": ORIGIN_PORT + number for number in range(1, 7)}
ORIGIN_SECONDS = 0.18
ORIGIN_PLACES = threading.Semaphore(4)
START_SECONDS_MAX = 120

RINGWAY = f"""
listen: {{ data: "127.0.0.1:{PORT}", admin: "{ADMIN}" }}
routes: [{{ key: {{ target: true }} }}]
backends:
  failover: true  # any cache can fetch any page
  slow_start: {SLOW_START}
  list:
"""
HAPROXY = f"""
global
  maxconn 4096
listen caches
  mode http
  bind 127.0.0.1:{PORT}
  timeout connect 1s
  timeout client 30s
  timeout server 30s
  balance uri
  hash-type consistent
  option redispatch 1
  default-server check weight 100 slowstart {SLOW_START}
"""
CACHE = """
daemon off; master_process off; user {user}; pid nginx.pid; error_log stderr;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  proxy_cache_path pages keys_zone=pages:1m;
  server {{
    listen 127.0.0.1:{port};
    add_header X-Server {name};
    location / {{ proxy_pass http://127.0.0.1:{origin}; proxy_cache pages; proxy_cache_valid 1h; }}
  }}
}}
"""


class Origin(BaseHTTPRequestHandler):
    """Renders four pages at a time. Only the requests that fill the caches before the run take no time."""

    def do_GET(self) -> None:
        if "X-Fill" not in self.headers:
            with ORIGIN_PLACES:
                time.sleep(ORIGIN_SECONDS)
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\npage")


def start() -> None:
    launch(ORIGIN_PORT, sys.executable, str(SCRIPT), "origin")
    for name in list(CACHES)[:4]:
        start_cache(name)
    if PROXY == "haproxy":
        # HAProxy ramps up only a server that has been down, so its file names c6 from the start.
        lines = [f"  server {name} 127.0.0.1:{port}\n" for name, port in CACHES.items()]
        Path("proxy.conf").write_text(HAPROXY + "".join(lines))
        launch(PORT, "haproxy", "-f", "proxy.conf")
    else:
        Path("proxy.conf").write_text(RINGWAY)
        for name in list(CACHES)[:5]:
            list_cache(name)
        launch(PORT, "ringway", "proxy", "proxy.conf")
    fill = "--header X-Fill:1 --keys 1500 --read-ratio 1 --rate 1000 --duration 15s".split()
    subprocess.run(["ringway", "load", "--target", f"http://127.0.0.1:{PORT}/pages/{{key}}", *fill], check=True)


def join(name: str) -> None:
    start_cache(name)
    if PROXY == "ringway":
        list_cache(name)
        subprocess.run(["ringway", "reload", "--admin", f"http://{ADMIN}"], check=True)


def start_cache(name: str) -> None:
    Path(name).mkdir()
    text = CACHE.format(user=getpass.getuser(), name=name, port=CACHES[name], origin=ORIGIN_PORT)
    Path(name, "nginx.conf").write_text(text)
    launch(CACHES[name], "nginx", "-p", str(Path(name).resolve()), "-e", "stderr", "-c", "nginx.conf")


def list_cache(name: str) -> None:
    with Path("proxy.conf").open("a") as file:
        file.write(f'    {name}: "127.0.0.1:{CACHES[name]}"\n')


def launch(port: int, name: str, *arguments: str) -> None:
    """Starts a program, and waits until it listens."""
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if not program:
        sys.exit(f"{name} is not on the PATH. On Debian or Ubuntu: apt install {name}")
    if listens(port):
        sys.exit(f"port {port} is in use; choose others with the variable PORT")
    process, deadline = subprocess.Popen([program, *arguments]), time.monotonic() + START_SECONDS_MAX
    while not listens(port):
        if process.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"{name} did not start")
        time.sleep(0.05)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


if PROXY not in ("ringway", "haproxy"):
    sys.exit(f"PROXY is {PROXY}; choose ringway or haproxy")
os.chdir(os.environ.get("RUN_DIR") or sys.exit("run this through `ringway load --scenario caches.yaml`"))
match sys.argv[1:]:
    case ["start"]:
        start()
    case ["restart", name]:
        start_cache(name)
    case ["join", name]:
        join(name)
    case ["origin"]:
        ThreadingHTTPServer.request_queue_size = 1024
        ThreadingHTTPServer(("127.0.0.1", ORIGIN_PORT), Origin).serve_forever()
    case _:
        sys.exit(__doc__)
