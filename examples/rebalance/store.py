"""A server that keeps values in memory, and names itself in X-Server. Usage: python3 store.py NAME

It prints its address. If REQUEST_LOGS names a directory, NAME.log in it gets the time, method, path and status of
each request.
"""

import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

if len(sys.argv) != 2:
    sys.exit(__doc__)
name = sys.argv[1]
values: dict[str, bytes] = {}
logs = os.environ.get("REQUEST_LOGS")
log = open(f"{logs}/{name}.log" if logs else os.devnull, "ab", buffering=0)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # With a buffer, head and body leave in one packet.
    wbufsize = 1 << 16

    def do_GET(self) -> None:
        value = values.get(self.path)
        self.respond(404 if value is None else 200, value or b"")

    def do_PUT(self) -> None:
        values[self.path] = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.respond(200, b"")

    def respond(self, status: int, body: bytes) -> None:
        log.write(f"{time.monotonic_ns()} {self.command} {self.path} {status}\n".encode())
        self.send_response_only(status)
        self.send_header("X-Server", name)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


server = Server(("127.0.0.1", 0), Handler)
print(f"127.0.0.1:{server.server_port}", flush=True)
server.serve_forever()
