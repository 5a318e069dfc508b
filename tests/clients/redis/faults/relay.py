"""A TCP relay that can delay or hold back each direction.

Held bytes are delivered later even if their sender has closed the connection, as by a real network or middlebox.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Coroutine
from dataclasses import dataclass

from resp import HOST

CHUNK_BYTES = 65_536
QUEUED_CHUNKS_MAX = 1_024
POLL_SECONDS = 0.02


@dataclass
class Direction:
    delay_seconds: float = 0.0
    is_cut: bool = False


class Relay:
    def __init__(self, port: int, server_port: int) -> None:
        self.requests = Direction()
        self.replies = Direction()
        self._port = port
        self._server_port = server_port
        self._listener: asyncio.Server | None = None
        # The event loop keeps only weak references to tasks.
        self._connections: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def listen(self) -> None:
        self._run(self._listen())

    def refuse(self) -> None:
        """Refuses new connections, as the port of a dead server does."""
        self._run(self._refuse())

    def close(self) -> None:
        self.refuse()
        self._run(self._disconnect())
        self._loop.call_soon_threadsafe(self._loop.stop)

    def _run(self, coroutine: Coroutine[None, None, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(timeout=10)

    async def _listen(self) -> None:
        self._listener = await asyncio.start_server(self._accept, HOST, self._port)

    async def _refuse(self) -> None:
        if self._listener:
            self._listener.close()

    async def _disconnect(self) -> None:
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = self._loop.create_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _serve(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(client_writer), contextlib.suppress(OSError):
            server_reader, server_writer = await asyncio.open_connection(HOST, self._server_port)
            await asyncio.gather(
                _forward(client_reader, server_writer, self.requests),
                _forward(server_reader, client_writer, self.replies),
            )


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction) -> None:
    """An empty chunk stands for the end of the stream."""
    chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(QUEUED_CHUNKS_MAX)

    async def receive() -> None:
        with contextlib.suppress(OSError):
            while chunk := await reader.read(CHUNK_BYTES):
                await chunks.put((time.monotonic(), chunk))
        await chunks.put((time.monotonic(), b""))

    receiver = asyncio.create_task(receive())
    try:
        while True:
            arrived, chunk = await chunks.get()
            while direction.is_cut or time.monotonic() < arrived + direction.delay_seconds:
                await asyncio.sleep(POLL_SECONDS)
            if not chunk or writer.is_closing():
                return
            writer.write(chunk)
            with contextlib.suppress(OSError):
                await writer.drain()
    finally:
        receiver.cancel()
        writer.close()
