#!/usr/bin/env python3
"""Moves a tenant while late writes arrive and moves fail, and checks that no acknowledged write is lost."""

import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from common import ANY_PORT, TIMEOUT_SECONDS, Example, Failure, expect, main, output_of, say, send  # noqa: E402
from copy_tenant import Refused, call  # noqa: E402
from deployment import Deployment, read, write  # noqa: E402

TENANT = "acme"
# Only the write that must time out has a short timeout.
SHORT_ROUTE = """routes:
  - name: short
    match: { path: /data/late/timeout }
    key: { header: X-Tenant }
    table: tenants
    timeouts: { total: 200ms }
"""
# The announced length of the upload that breaks after its first line.
UPLOAD_BYTES = 1 << 20


class Gateway(ThreadingHTTPServer):
    """Stands in front of a backend, like a sidecar or a queue. It keeps writes below /data/late/ for later."""

    def __init__(self, backend: str) -> None:
        super().__init__(("127.0.0.1", 0), GatewayHandler)
        self.backend = backend
        self.delayed: set[str] = set()
        self.may_close = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()


class GatewayHandler(BaseHTTPRequestHandler):
    server: Gateway

    def forward(self) -> None:
        value = self.rfile.readline(int(self.headers.get("Content-Length", 0))).decode().strip()
        if self.command == "PUT" and self.path.startswith("/data/late/"):
            self.server.delayed.add(self.path.removeprefix("/data/"))
            self.server.may_close.wait()
            return
        status, text = send(self.command, self.server.backend + self.path, {"X-Tenant": TENANT}, value)
        self.wfile.write(f"HTTP/1.0 {status} -\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())

    do_GET = do_PUT = forward


class Scenario:
    def __init__(self, example: Example) -> None:
        self.example = example
        self.site = Deployment(example)
        self.north, self.south = self.site.backends["north"], self.site.backends["south"]
        self.gateway = Gateway(self.north)
        file = example.directory / "proxy.yaml"
        file.write_text((HERE / "proxy.yaml").read_text().replace("routes:\n", SHORT_ROUTE))
        self.site.start_proxy(file, f"127.0.0.1:{self.gateway.server_port}")
        # This proxy does not follow the table, so no move holds its requests.
        listen = ["--listen", ANY_PORT, "--admin-listen", ANY_PORT]
        self.unknown_proxy = example.start_ringway("unknown", "proxy", "--to", self.north, *listen)["url"]
        self.acknowledged: list[str] = []

    def late_writes(self) -> None:
        say("1. Writes reach the old backend after the copy.")
        expect("a write before the move", self.write(self.site.url, "first"), 200)
        expect("a write at the unknown proxy before the move", self.write(self.unknown_proxy, "second"), 200)
        self.example.wait_until("a write times out at the gateway", self.time_out)
        self.break_upload()
        # A move waits for a write until its connection is closed.
        self.gateway.may_close.set()
        output_of(*self.site.move_command(TENANT, "south"))
        statuses = {key: self.write(self.north, key) for key in sorted(self.gateway.delayed)}
        statuses["unknown"] = self.write(self.unknown_proxy, "unknown")
        expect("a write after the move", self.write(self.site.url, "third"), 200)
        self.expect_no_loss()
        expect("the late writes", statuses, {"late/timeout": 423, "late/upload": 423, "unknown": 423})

    def failure_after_lock(self) -> None:
        say("2. The move back fails after the lock, and is undone.")
        # The last address of a pool counts, so the copy goes to the locked backend, which refuses it.
        self.expect_failure(*self.site.move_command(TENANT, "north"), f"north={self.south}")
        expect("a write to the locked tenant", self.write(self.site.url, "locked"), 423)
        version = call(self.south, TENANT, "status")["version"]
        self.expect_refusal(self.south, "lock", version=version + 1, destination="west")
        output_of(*self.site.copy_command, "--undo", TENANT, "south")
        self.expect_refusal(self.north, "load", version=version, values={})
        self.expect_refusal(self.south, "lock", version=version, destination="north")
        expect("a write after the undo", self.write(self.site.url, "fourth"), 200)
        self.expect_no_loss()

    def failure_after_copy(self) -> None:
        say("3. The command of the move back is killed after the copy, and the move is repeated.")
        move = self.site.move_command(TENANT, "north")
        self.expect_failure(*move[:move.index("--") + 1], "sh", "-c", '"$@"; kill -9 $$', "sh", *self.site.copy_command)
        expect("a write to the loaded copy", self.write(self.unknown_proxy, "fifth"), 200)
        self.expect_failure(*self.site.copy_command, "--undo", TENANT, "south")
        output_of(*move)
        self.expect_no_loss()

    def stalled_command(self) -> None:
        say("4. The command of an earlier move continues.")
        older = call(self.north, TENANT, "status")["version"] - 1
        self.expect_refusal(self.north, "lock", version=older, destination="south")
        self.expect_refusal(self.south, "unlock", version=older)
        for backend in (self.north, self.south):
            self.expect_refusal(backend, "load", version=older, values={})
        self.expect_no_loss()

    def time_out(self) -> bool:
        """On a busy machine, the time can run out before the write is sent."""
        return self.write(self.site.url, "late/timeout") == 504 and "late/timeout" in self.gateway.delayed

    def break_upload(self) -> None:
        host, _, port = self.site.url.removeprefix("http://").partition(":")
        head = f"PUT /data/late/upload HTTP/1.1\r\nHost: {host}\r\nX-Tenant: {TENANT}\r\nContent-Length: {UPLOAD_BYTES}"
        with socket.create_connection((host, int(port))) as client:
            client.sendall(f"{head}\r\n\r\nlate/upload\n".encode())
            self.example.wait_until("the upload has begun", lambda: "late/upload" in self.gateway.delayed)

    def write(self, address: str, key: str) -> int:
        """Writes the key as its own value."""
        status = write(address, TENANT, key, key)
        if status == 200:
            self.acknowledged.append(key)
        return status

    def expect_no_loss(self) -> None:
        expect("lost writes", [key for key in self.acknowledged if read(self.site.url, TENANT, key) != (200, key)], [])

    def expect_failure(self, *command: str) -> None:
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        expect(f"the exit code of {command} ({result.stderr})", result.returncode, 1)

    def expect_refusal(self, backend: str, step: str, **arguments: object) -> None:
        try:
            call(backend, TENANT, step, **arguments)
        except Refused:
            return
        raise Failure(f"expected a refusal, but {backend} has accepted {step} with {arguments}")


def steps(example: Example) -> str:
    scenario = Scenario(example)
    scenario.late_writes()
    scenario.failure_after_lock()
    scenario.failure_after_copy()
    scenario.stalled_command()
    say("No acknowledged write is lost.")
    return f"\n  {example.ringway} events --admin {scenario.site.admin}\n"


main(steps)
