"""A backend that responds to every GET with its name. Usage: python3 backend.py NAME HOST:PORT"""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

if len(sys.argv) != 3:
    sys.exit(__doc__)
name = sys.argv[1]
host, _, port = sys.argv[2].rpartition(":")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Head and body are written separately, and Nagle's algorithm would delay the body.
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        body = f"{name}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Logs errors only."""


class Server(ThreadingHTTPServer):
    request_queue_size = 128


server = Server((host, int(port)), Handler)
print(f"{name} listens on {host}:{server.server_port}", flush=True)
server.serve_forever()
