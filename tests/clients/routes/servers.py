"""What the proofs of routes and body keys share. `cargo xtask long` sets their PYTHONPATH."""

import contextlib
import getpass
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from common import ANY_PORT, Example, free_address
from fleet import find
from harness import kill, running

NGINX = """
daemon off; master_process off; user {user}; pid {name}.pid; error_log stderr error; pcre_jit on;
events {{ worker_connections 1000; }}
http {{
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  proxy_http_version 1.1; proxy_set_header Connection ""; keepalive_requests 1000000;
  {http}
}}
"""


@contextlib.contextmanager
def ringway(example: Example, **settings: Any) -> Iterator[str]:
    """Runs a proxy with one worker. Gives its address, which is also the name of its process."""
    address = free_address()
    file, listen = example.directory / f"{address}.yaml", {"data": address, "admin": ANY_PORT}
    file.write_text(json.dumps({"listen": listen, "edge": {"workers": 1}, **settings}, indent=1))
    example.start_ringway(address, "proxy", file)
    yield address
    # After a failure, `common.main` prints the log and ends the process.
    kill(example, address)


@contextlib.contextmanager
def nginx(example: Example, server: str, http: str = "") -> Iterator[str]:
    """Like `ringway`, with the directives of a `server` block, and further ones of the `http` block."""
    address = free_address()
    file, http = example.directory / f"{address}.conf", f"{http}\nserver {{ listen {address}; {server} }}"
    file.write_text(NGINX.format(user=getpass.getuser(), name=address, http=http))
    with running(example, address, [find("nginx"), "-p", str(example.directory), "-e", "stderr", "-c", str(file)]):
        yield address


class Handler(BaseHTTPRequestHandler):
    """The base of a mock backend."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"]))

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *arguments: Any) -> None:
        """Keeps the requests out of the output."""


def serve(handler: type[Handler]) -> str:
    """Runs a mock backend until the script ends, and returns its address."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    server.socket.listen(128)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"
