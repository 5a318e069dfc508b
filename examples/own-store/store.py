"""A plain HTTP store, which keeps each value in a file.

Usage: store.py serve DIR IP:PORT   serves GET, HEAD, PUT and DELETE of any path
       store.py list DIR            prints the path of each value
"""

import contextlib
import hashlib
import os
import sys
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import BinaryIO
from urllib.parse import unquote_to_bytes

CHUNK_BYTES = 1 << 20


class Handler(BaseHTTPRequestHandler):
    """A file has the value's path in its first line, and then the value."""

    protocol_version = "HTTP/1.1"
    # Head and body are written separately, and Nagle's algorithm would delay the body.
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        try:
            file = self.value_file().open("rb")
        except FileNotFoundError:
            return self.respond(404)
        with file:
            start = len(file.readline())
            self.respond(200, os.fstat(file.fileno()).st_size - start)
            if self.command == "GET":
                self.connection.sendfile(file, start)

    do_HEAD = do_GET

    def do_PUT(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or "Transfer-Encoding" in self.headers:
            return self.send_error(411)
        if b"\n" in self.value_path():
            return self.send_error(400, "a path must fit on one line")
        # The rename is atomic, so no reader sees a part of a value.
        upload = directory / f"{uuid.uuid4()}.upload"
        try:
            with upload.open("wb") as file:
                file.write(self.value_path() + b"\n")
                self.copy_body(file, int(length))
            upload.replace(self.value_file())
        finally:
            upload.unlink(missing_ok=True)
        self.respond(200)

    def do_DELETE(self) -> None:
        self.value_file().unlink(missing_ok=True)
        self.respond(200)

    def value_path(self) -> bytes:
        return unquote_to_bytes(self.path.partition("?")[0])

    def value_file(self) -> Path:
        """A digest is a valid file name, whatever the length and the characters of the path."""
        return directory / f"{hashlib.sha256(self.value_path()).hexdigest()}.value"

    def copy_body(self, file: BinaryIO, length: int) -> None:
        while length > 0:
            chunk = self.rfile.read(min(length, CHUNK_BYTES))
            if not chunk:
                raise ConnectionError("the body was cut off")
            file.write(chunk)
            length -= len(chunk)

    def respond(self, status: int, length: int = 0) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(length))
        self.end_headers()

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


def serve(address: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for unfinished in directory.glob("*.upload"):
        unfinished.unlink()
    ip, _, port = address.rpartition(":")
    Server((ip, int(port)), Handler).serve_forever()


def print_paths() -> None:
    for entry in os.scandir(directory):
        if entry.name.endswith(".value"):
            # A client may delete the value meanwhile.
            with contextlib.suppress(FileNotFoundError), open(entry, "rb") as file:
                sys.stdout.buffer.write(b"." + file.readline())


match sys.argv[1:]:
    case ["serve", name, listen]:
        directory = Path(name)
        serve(listen)
    case ["list", name]:
        directory = Path(name)
        print_paths()
    case _:
        sys.exit(__doc__)
