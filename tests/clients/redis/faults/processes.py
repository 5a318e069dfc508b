"""Child processes, free ports and bounded waiting."""

import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from history import History, Span
from resp import HOST, UnexpectedReply

WAIT_SECONDS_MAX = 45
POLL_SECONDS = 0.1
CLUSTER_BUS_OFFSET = 10_000
# With their cluster bus ports, these lie below the ports that the kernel gives to outgoing connections.
PORTS = range(12_000, 20_000)

T = TypeVar("T")
_reservations: list[socket.socket] = []


class Stuck(Exception):
    """An expected state did not come in time."""


class Process:
    """A program that can be killed and started again. `history` gets its kills and freezes."""

    def __init__(self, name: str, command: list[str], root: Path, history: History) -> None:
        self.name = name
        self.directory = root / name
        self.directory.mkdir()
        self.log = self.directory / "log"
        self._command = command
        self._history = history
        self._child: subprocess.Popen[bytes] | None = None
        self._frozen_since = 0.0
        # The lock keeps a fault's thread from starting the program again during the cleanup.
        self._lock = threading.Lock()
        self._is_closed = False

    def start(self, *arguments: str) -> None:
        with self._lock, self.log.open("ab") as log:
            if self._is_closed:
                raise Stuck(f"{self.name} cannot start, because the run has ended")
            self._child = subprocess.Popen(
                [*self._command, *arguments], cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def exit_code(self) -> int | None:
        """`None` unless the program has ended by itself."""
        return self._child.poll() if self._child else None

    def kill(self) -> None:
        child, self._child = self._child, None
        if child:
            start = time.monotonic()
            child.kill()
            child.wait()
            self._history.kills.append(Span(self.name, start, time.monotonic()))

    def freeze(self) -> None:
        if self._child:
            self._child.send_signal(signal.SIGSTOP)
        self._frozen_since = time.monotonic()

    def thaw(self) -> None:
        self._history.freezes.append(Span(self.name, self._frozen_since, time.monotonic()))
        if self._child:
            self._child.send_signal(signal.SIGCONT)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            self.kill()


def until(
    description: str,
    probe: Callable[[], T | None],
    seconds: float = WAIT_SECONDS_MAX,
    poll_seconds: float = POLL_SECONDS,
) -> T:
    """Returns the first true result of `probe`. Broken connections and error replies count as false."""
    deadline, last_error = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := probe():
                return result
            last_error = ""
        except (OSError, UnexpectedReply) as error:
            last_error = f": {error}"
        time.sleep(poll_seconds)
    raise Stuck(f"waited {seconds} s in vain until {description}{last_error}")


def free_port() -> int:
    """A port that stays reserved, with its cluster bus port, until this program ends."""
    for index in range(len(PORTS)):
        port = PORTS[(os.getpid() * 97 + index) % len(PORTS)]
        if _reserve(port) and _reserve(port + CLUSTER_BUS_OFFSET):
            return port
    raise Stuck("no port is free")


def _reserve(port: int) -> bool:
    """Takes the same abstract socket name as `ports::free_port` of `ringway-testkit`."""
    reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        reservation.bind(f"\0ringway-test-port-{port}")
        with socket.socket() as trial:
            trial.bind((HOST, port))
    except OSError:
        reservation.close()
        return False
    _reservations.append(reservation)
    return True
