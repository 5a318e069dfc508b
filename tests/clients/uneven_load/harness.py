"""What the proofs of `spread` and `queue` share. They need examples/ and examples/hot-keys/ in PYTHONPATH."""

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

from common import TIMEOUT_SECONDS, Example
from fleet import listens


@contextlib.contextmanager
def running(example: Example, address: str, command: list[str]) -> Iterator[None]:
    """Runs a server that listens on this address."""
    example.start(address, *command)
    try:
        example.wait_until(f"{command[0]} listens", lambda: listens(address))
        yield
    except Exception:
        example.print_logs()
        raise
    finally:
        kill(example, address)


def kill(example: Example, address: str) -> None:
    """Kills a server with its workers. All stop first, so that none accepts a request while the others die."""
    if (process := example.processes.pop(address, None)) and process.poll() is None:
        family = [process.pid, *children(process.pid)]
        for number in signal.SIGSTOP, signal.SIGKILL:
            for member in reversed(family):
                os.kill(member, number)
        process.wait()


def children(parent: int) -> Iterator[int]:
    for status in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"\nPPid:\t{parent}\n" in (status / "status").read_text():
                yield int(status.name)


@contextlib.asynccontextmanager
async def connection(address: str) -> AsyncIterator[Callable[..., Awaitable[str | None]]]:
    """Gives a function that sends a request, and returns the backend's name, or None after an error."""
    reader, writer = await asyncio.open_connection(*address.split(":"))

    async def ask(path: str, method: str = "GET") -> str | None:
        writer.write(f"{method} {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        fields: dict[str, str] = dict(re.findall(r"(x-server|content-length): (\w+)", head))
        await reader.readexactly(int(fields["content-length"]))
        return fields["x-server"] if head.startswith("http/1.1 200") else None

    watchdog = asyncio.get_running_loop().call_later(TIMEOUT_SECONDS, writer.close)
    with contextlib.closing(writer):
        yield ask
    watchdog.cancel()
