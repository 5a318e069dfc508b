#!/usr/bin/env python3
"""The commands of servers.yaml. Usage: servers.py start | join NAME | kill NAME

PROXY chooses ringway, nginx or haproxy, and PORT its port. Each proxy hashes the path consistently, reuses its
connections, and tries another server if a connection is refused. `ringway load` ends the processes after the run.
"""

import contextlib
import http.client
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

PROXY = os.environ.get("PROXY") or "ringway"
PORT = int(os.environ.get("PORT") or 18080)
ADMIN = f"127.0.0.1:{os.environ.get('ADMIN_PORT') or 18081}"
START_SECONDS_MAX = 120

RINGWAY = """
listen: {{ data: "127.0.0.1:{port}", admin: "{admin}" }}
backends:
  failover: true  # the values are only cached
  list:
{servers}
routes:
  - {{ match: {{ path: "/kv/{{key}}" }}, key: {{ path: key }} }}
"""
NGINX = """
daemon off; pid nginx.pid; error_log stderr;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  upstream servers {{
    hash $uri consistent;
{servers}
    keepalive 64;
  }}
  server {{
    listen 127.0.0.1:{port};
    location / {{ proxy_pass http://servers; proxy_http_version 1.1; proxy_set_header Connection ""; }}
  }}
}}
"""
HAPROXY = """
global
  maxconn 4096
listen servers
  mode http
  bind 127.0.0.1:{port}
  timeout connect 1s
  timeout client 30s
  timeout server 30s
  balance uri
  hash-type consistent
  option redispatch 1
{servers}
"""
# By proxy: its file, the line of a server, its command, and the signal that makes it reload the file.
PROXIES = {
    "ringway": (RINGWAY, '    {name}: "{address}"', "ringway proxy proxy.conf", None),
    "nginx": (NGINX, "    server {address};", "nginx -p . -e stderr -c proxy.conf", signal.SIGHUP),
    "haproxy": (HAPROXY, "  server {name} {address} check", "haproxy -W -f proxy.conf", signal.SIGUSR2),
}
STATE = Path("state.json")


def start() -> None:
    command = PROXIES[PROXY][2].split()
    program = shutil.which(command[0]) or shutil.which(command[0], path="/usr/sbin")
    if not program:
        sys.exit(f"{PROXY} is not on the PATH. On Debian or Ubuntu: apt install {PROXY}")
    if listens():
        sys.exit(f"port {PORT} is in use; choose another one with the variable PORT")
    servers = {name: start_server(name) for name in ["s1", "s2", "s3"]}
    write_configuration(servers)
    proxy = subprocess.Popen([program, *command[1:]])
    deadline = time.monotonic() + START_SECONDS_MAX
    while not listens():
        if proxy.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"{PROXY} did not start")
        time.sleep(0.05)
    STATE.write_text(json.dumps({"proxy": proxy.pid, "servers": servers}))


def join(name: str) -> None:
    state = json.loads(STATE.read_text())
    state["servers"][name] = start_server(name)
    STATE.write_text(json.dumps(state))
    write_configuration(state["servers"])
    if reload_signal := PROXIES[PROXY][3]:
        os.kill(state["proxy"], reload_signal)
        wait_for_requests(name)
    else:
        subprocess.run(["ringway", "reload", "--admin", f"http://{ADMIN}"], check=True)


def kill(name: str) -> None:
    os.kill(json.loads(STATE.read_text())["servers"][name]["pid"], signal.SIGKILL)


def wait_for_requests(name: str) -> None:
    """A signal only begins a reload. On a busy machine, the next action could come before its end."""
    deadline = time.monotonic() + START_SECONDS_MAX
    for number in itertools.count():
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", PORT, timeout=10)) as connection:
            with contextlib.suppress(OSError):
                connection.request("GET", f"/probe/{number}")
                if connection.getresponse().getheader("X-Server") == name:
                    return
        if time.monotonic() > deadline:
            sys.exit(f"{PROXY} sends no request to {name}")
        time.sleep(0.01)


def start_server(name: str) -> dict[str, Any]:
    store = Path(__file__).resolve().with_name("store.py")
    server = subprocess.Popen([sys.executable, store, name], stdout=subprocess.PIPE, text=True)
    address = server.stdout.readline().strip() if server.stdout else ""
    if not address:
        sys.exit(f"{name} did not start")
    return {"pid": server.pid, "address": address}


def write_configuration(servers: dict[str, Any]) -> None:
    file, line, _, _ = PROXIES[PROXY]
    lines = [line.format(name=name, address=server["address"]) for name, server in servers.items()]
    Path("proxy.conf").write_text(file.format(port=PORT, admin=ADMIN, servers="\n".join(lines)))


def listens() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", PORT)) == 0


if PROXY not in PROXIES:
    sys.exit(f"PROXY is {PROXY}; choose one of {', '.join(PROXIES)}")
os.chdir(os.environ.get("RUN_DIR") or sys.exit("run this through `ringway load --scenario servers.yaml`"))
match sys.argv[1:]:
    case ["start"]:
        start()
    case ["join", name]:
        join(name)
    case ["kill", name]:
        kill(name)
    case _:
        sys.exit(__doc__)
