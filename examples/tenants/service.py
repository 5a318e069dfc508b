"""A backend that stores the values of tenants, and can hand a tenant over. Usage: python3 service.py NAME HOST:PORT

At most one backend has a tenant open. README.md lists the calls.
"""

import json
import sys
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Literal

Response = tuple[int, str]


@dataclass
class Tenant:
    state: Literal["absent", "open", "locked"] = "absent"
    # The version of the last move that changed the state. It stays after the tenant has left.
    version: int = -1
    # The only pool that may get the copy of a locked tenant.
    destination: str = ""
    values: dict[str, str] = field(default_factory=dict)

    def serve(self, method: str, key: str, body: str) -> Response:
        if self.state != "open":
            return 423, f"the tenant is {self.state} here"
        if method == "PUT":
            self.values[key] = body
        return (200, self.values[key]) if key in self.values else (404, "no such key")

    def lock(self, version: int, destination: str) -> Response:
        """Locks the tenant and returns its copy. A repeated move gets the same copy, with the first move's version."""
        if self.state == "open" and version > self.version:
            self.state, self.version, self.destination = "locked", version, destination
        if self.state != "locked" or version < self.version or destination != self.destination:
            return self.conflict()
        return 200, json.dumps({"version": self.version, "values": self.values})

    def load(self, version: int, values: dict[str, str]) -> Response:
        """Opens the tenant with a copy. A repeated copy changes nothing, because writes may have followed the first."""
        if self.state != "open" and version > self.version:
            self.state, self.version, self.values = "open", version, values
        return self.confirm("open", version)

    def fence(self, version: int) -> Response:
        """Promises never to load the copy with this version."""
        if self.state != "open" and version > self.version:
            self.state, self.version, self.values = "absent", version, {}
        return self.confirm("absent", version)

    def unlock(self, version: int) -> Response:
        """Takes a lock back. The caller must have fenced the destination."""
        if self.state == "locked" and version == self.version:
            self.state = "open"
        return self.confirm("open", version)

    def status(self) -> Response:
        return 200, json.dumps({"state": self.state, "version": self.version, "destination": self.destination})

    def confirm(self, state: str, version: int) -> Response:
        return self.status() if (self.state, self.version) == (state, version) else self.conflict()

    def conflict(self) -> Response:
        state = f"locked for a move to {self.destination}" if self.state == "locked" else self.state
        return 409, f"the tenant is {state}, with version {self.version}"


STEPS = {f"/move/{step}": step for step in ("lock", "load", "fence", "unlock", "status")}
tenants: dict[str, Tenant] = {}
# Stands for a database transaction: no lock can come between the check of the state and the write.
transaction = threading.Lock()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Head and body are written separately, and Nagle's algorithm would delay the body.
    disable_nagle_algorithm = True

    def respond(self) -> None:
        try:
            status, text = self.apply(self.read_body())
        except (TypeError, ValueError) as error:
            status, text, self.close_connection = 400, str(error), True
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = respond

    def read_body(self) -> str:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) != length or "Transfer-Encoding" in self.headers:
            raise ValueError("the body must be complete, and have a Content-Length")
        return body.decode()

    def apply(self, body: str) -> Response:
        response = 404, "no such call"
        with transaction:
            tenant = tenants.setdefault(self.headers.get("X-Tenant", ""), Tenant())
            if self.command == "POST" and self.path in STEPS:
                response = getattr(tenant, STEPS[self.path])(**json.loads(body))
            elif self.command != "POST" and self.path.startswith("/data/"):
                response = tenant.serve(self.command, self.path.removeprefix("/data/"), body)
        return response

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Logs errors only."""


class Server(ThreadingHTTPServer):
    request_queue_size = 128


if len(sys.argv) != 3:
    sys.exit(__doc__)
host, _, port = sys.argv[2].rpartition(":")
server = Server((host, int(port)), Handler)
print(f"{sys.argv[1]} listens on {host}:{server.server_port}", flush=True)
server.serve_forever()
