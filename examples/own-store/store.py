"""A store that hands its keys over to their new owners. Usage: store.py NAME [IP:]PORT DIR ADMIN_URL...

NAME is its `--name` in `ringway announce`. Each value is a file in DIR, named after its key. Each ADMIN_URL is the
admin listener of a proxy, with /pools/POOL if the proxy has several pools.
"""

import json
import os
import socket
import struct
import sys
import threading
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Iterator
from urllib.parse import quote, unquote_to_bytes, urlsplit

if len(sys.argv) < 5:
    sys.exit(__doc__)
name, (ip, _, port), values, proxies = sys.argv[1], sys.argv[2].rpartition(":"), Path(sys.argv[3]), sys.argv[4:]
# A DELETE must not overtake the copy of its value. With few locks, two stores that copy to each other would block.
locks = [threading.Lock() for _ in range(4096)]


class Handler(BaseHTTPRequestHandler):
    protocol_version, wbufsize = "HTTP/1.1", 1 << 16

    def serve(self) -> None:
        key = quote(unquote_to_bytes(self.path.partition("?")[0].removeprefix("/kv/")), safe="")
        file, length = values / f"k{key}", int(self.headers.get("Content-Length", 0))
        if "Transfer-Encoding" in self.headers:
            return self.send_error(411)
        if len(body := self.rfile.read(length)) < length:
            return self.send_error(400, "the body was cut off")
        with locks[hash(key) % len(locks)]:
            status, value = 200 if file.exists() else 404, b""
            if self.command == "PUT" and status == 200 and "If-None-Match" in self.headers:
                status = 412
            elif self.command == "PUT":
                new = values / f"new{key}"
                new.write_bytes(body)
                new.replace(file)
                status = 200
            elif self.command == "DELETE":
                file.unlink(missing_ok=True)
            elif status == 200:
                value = file.read_bytes()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(value)))
        self.end_headers()
        self.wfile.write(value)

    do_GET = do_PUT = do_DELETE = serve


def ask(address: str, method: str, path: str, body: bytes, headers: dict[str, str]) -> tuple[int, bytes]:
    with closing(HTTPConnection(address, timeout=10)) as connection:
        connection.connect()
        # A reset ends the connection, so that a copy that has timed out does not arrive after a later DELETE.
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.request(method, path, body, {"Connection": "close", **headers})
        response = connection.getresponse()
        return response.status, response.read()


def ask_proxies(method: str, path: str, body: str = "") -> Iterator[Any]:
    for url in map(urlsplit, proxies):
        status, reply = ask(url.netloc, method, url.path + path, body.encode(), {"Content-Type": "text/plain"})
        if status != 200:
            raise HTTPException(f"{url.geturl()}{path}: {status} {reply.decode()}")
        yield json.loads(reply)


def hand_over(keys: list[str]) -> None:
    """Sends the keys that all proxies give to another store there. A value that is there already is newer."""
    for pool in ask_proxies("GET", "/v1/map"):
        running = {node["id"]: node["data"] for node in pool["nodes"] if node["health"] != "left"}
        listed = urlsplit("//" + running.get(name, ""))
        if listed.port != int(port) or ip not in ("", "0.0.0.0", listed.hostname):
            raise HTTPException(f"{name} is not listed at {ip}:{port}, so its values may be outdated")
        socket.create_server((listed.hostname, 0)).close()  # This fails if the listed address is another machine's.
    for key, *places in zip(keys, *ask_proxies("POST", "/v1/explain", "\n".join(keys))):
        owners, file = [place["owners"][0] for place in places if place["owners"]], values / f"k{key}"
        if len(owners) == len(proxies) and all(owner["id"] == owners[0]["id"] != name for owner in owners):
            with locks[hash(key) % len(locks)]:
                if owners[0]["health"] == "alive" and file.exists():
                    status, _ = ask(owners[0]["data"], "PUT", f"/kv/{key}", file.read_bytes(), {"If-None-Match": "*"})
                    if status in (200, 412):
                        file.unlink()


values.mkdir(parents=True, exist_ok=True)
ThreadingHTTPServer.request_queue_size = 1024
threading.Thread(target=ThreadingHTTPServer((ip or "127.0.0.1", int(port)), Handler).serve_forever, daemon=True).start()
while True:
    stored = [file[1:] for file in os.listdir(values) if file.startswith("k")]
    for start in range(0, len(stored), 200):
        try:
            hand_over(stored[start:start + 200])
        except (OSError, HTTPException) as error:
            print(f"the hand-over waits: {error}", file=sys.stderr)
            break
    time.sleep(1)
