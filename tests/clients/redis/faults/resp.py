"""A RESP2 client for loopback that repeats nothing and hides no error."""

import socket
from collections.abc import Sequence
from dataclasses import dataclass

HOST = "127.0.0.1"


@dataclass(frozen=True)
class Error:
    """An error reply."""

    text: str


Reply = None | int | str | Error | list["Reply"]
Command = Sequence[str | int]


class UnexpectedReply(Exception):
    """A command that must succeed got an error, or the bytes are not RESP."""


class Connection:
    """Methods raise `OSError` if the connection breaks or is silent for `timeout` seconds."""

    def __init__(self, port: int, timeout: float) -> None:
        self._socket = socket.create_connection((HOST, port), timeout)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def call(self, *command: str | int) -> Reply:
        self.send(encode([command]))
        return self.read()

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def read(self) -> Reply:
        line = self._input.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the peer closed the connection")
        kind, text = line[:1], line[1:-2].decode(errors="replace")
        if kind == b"+":
            return text
        if kind == b"-":
            return Error(text)
        if kind == b":":
            return int(text)
        if kind not in (b"$", b"*"):
            raise UnexpectedReply(f"not RESP2: {line!r}")
        length = int(text)
        if length < 0:
            return None
        if kind == b"*":
            return [self.read() for _ in range(length)]
        data = self._input.read(length + 2)
        if len(data) < length + 2:
            raise ConnectionError("the peer closed the connection within a reply")
        return data[:-2].decode(errors="replace")


def encode(commands: Sequence[Command]) -> bytes:
    """Words must be ASCII."""
    lines = []
    for command in commands:
        lines.append(f"*{len(command)}\r\n")
        lines += [f"${len(str(word))}\r\n{word}\r\n" for word in command]
    return "".join(lines).encode("ascii")


def ask(port: int, *command: str | int, timeout: float = 5) -> Reply:
    """Sends one command on a new connection. An error reply raises `UnexpectedReply`."""
    connection = Connection(port, timeout)
    try:
        reply = connection.call(*command)
    finally:
        connection.close()
    if isinstance(reply, Error):
        raise UnexpectedReply(f"{command[0]} at port {port}: {reply.text}")
    return reply


def strings(reply: Reply) -> list[str]:
    if not isinstance(reply, list):
        raise UnexpectedReply(f"expected an array, got {reply!r}")
    return [str(element) for element in reply]


def fields(reply: Reply) -> dict[str, str]:
    """Parses the text of `INFO` or `CLUSTER INFO`."""
    return dict(line.split(":", 1) for line in str(reply).splitlines() if ":" in line)
