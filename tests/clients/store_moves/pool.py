"""Stores with their companions, the proxies in front of them, and `ringway load`."""

import contextlib
import json
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from common import ANY_PORT, STOP_SIGNALS, TIMEOUT_SECONDS, Example, Failure, expect, free_address, get, say
from stores import MOVE_SECONDS_MAX, Store, port_of

POLL_SECONDS = 0.1


@contextlib.contextmanager
def processes(title: str) -> Iterator[Example]:
    """Ends all processes, and deletes their directory. The logs of a failed run stay."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="ringway-stores-") as directory:
        example = Example(Path(directory))
        try:
            yield example
        except (Exception, KeyboardInterrupt):
            logs = tempfile.mkdtemp(prefix=f"ringway-logs-{title}-")
            for file in [*example.directory.glob("*.log"), *example.directory.glob("*.json")]:
                shutil.copy(file, logs)
            say(f"{title}: the logs are in {logs}")
            raise
        finally:
            example.stop()


class Pool:
    """The founders serve when the constructor returns."""

    def __init__(self, example: Example, founders: list[Store], proxy_count: int, options: list[str]) -> None:
        self.example = example
        self.options = options
        self.stores = {store.name: store for store in founders}
        self.seeds = [free_address() for _ in founders]
        self.commands: dict[str, list[str]] = {}
        # The port at which each companion takes requests. A companion keeps it in a restart.
        self.addresses: dict[str, str] = {}
        for store, seed in zip(founders, self.seeds):
            self.start_companion(store, seed, "--founders", ",".join(self.stores))
        for store in founders:
            self.wait_for_announcement(store.name)
        proxies = [self.start_proxy(f"proxy-{number + 1}", founders[0].routes) for number in range(proxy_count)]
        self.urls: list[str] = [proxy["url"] for proxy in proxies]
        self.admins: list[str] = [proxy["admin"] for proxy in proxies]
        self.settle()

    def join(self, store: Store) -> None:
        self.stores[store.name] = store
        self.start_companion(store, free_address())

    def wait_for_announcement(self, name: str) -> None:
        self.example.wait_until(f"{name} is announced", self.ready_file(name).exists)

    def kill_companion(self, name: str) -> None:
        stop(self.example, f"{name}-companion", signal.SIGKILL)

    def restart_companion(self, name: str) -> None:
        self.ready_file(name).unlink()
        log = self.example.directory / f"{name}-companion.log"
        log.rename(log.with_name(f"{name}-companion-{time.time_ns()}.log"))
        self.example.start(f"{name}-companion", *self.commands[name])

    def switch_off(self, name: str) -> None:
        stop(self.example, f"{name}-companion", signal.SIGTERM)
        stop(self.example, name, signal.SIGKILL)
        del self.stores[name]

    def start_command(self, command: str, *arguments: str) -> None:
        self.example.start(command, self.example.ringway, command, *arguments, "--admin", self.admins[0])

    def finish_command(self, command: str) -> None:
        process = self.example.processes.pop(command)
        try:
            self.wait_until(f"`ringway {command}` ends", lambda: process.poll() is not None)
        finally:
            process.kill()
        expect(f"the exit code of `ringway {command}`", process.returncode, 0)

    def run_command(self, command: str, *arguments: str) -> None:
        self.start_command(command, *arguments)
        self.finish_command(command)

    def settle(self) -> None:
        """Waits until each proxy knows all stores, and has nothing left to move or to delete."""

        def is_settled(admin: str) -> bool:
            view = self.view(admin)
            return bool(view["is_settled"]) and set(self.stores) <= {store["name"] for store in view["stores"]}

        self.wait_until("the pool is settled", lambda: all(map(is_settled, self.admins)))

    def view(self, admin: str | None = None) -> Any:
        status, body = get(f"{admin or self.admins[0]}/v1/stores")
        return json.loads(body) if status == 200 else {"is_settled": False, "stores": []}

    def progress(self, name: str, field: str) -> int:
        """A count of the first proxy about a store. It is 0 while that proxy does not know the store."""
        return sum(store[field] for store in self.view()["stores"] if store["name"] == name)

    def wait_until(self, what: str, check: Callable[[], object]) -> None:
        """Like `Example.wait_until`, with time for a move. The last view of the stores goes into the logs."""
        deadline = time.monotonic() + MOVE_SECONDS_MAX
        try:
            while not check():
                for name, process in self.example.processes.items():
                    if process.poll() is not None:
                        raise Failure(f"{name} has ended with code {process.returncode}")
                if time.monotonic() > deadline:
                    raise Failure(f"not within {MOVE_SECONDS_MAX} s: {what}")
                time.sleep(POLL_SECONDS)
        except BaseException:
            with contextlib.suppress(OSError):
                (self.example.directory / "stores.json").write_text(json.dumps(self.view(), indent=1))
            raise

    def companion_id(self, name: str) -> int:
        return self.example.processes[f"{name}-companion"].pid

    def ready_file(self, name: str) -> Path:
        return self.example.directory / f"{name}-companion.json"

    def start_companion(self, store: Store, listen: str, *options: str) -> None:
        self.addresses[store.name] = free_address()
        self.commands[store.name] = [
            *[self.example.ringway, "announce", "--name", store.name, "--pool", "blobs", *options, *self.options],
            *[*store.companion_options(), "--serve", store.address, "--port", str(port_of(self.addresses[store.name]))],
            *["--dir", str(store.directory / "state"), "--ready-file", str(self.ready_file(store.name))],
            *["--listen", listen, "--join", ",".join(self.seeds)],
        ]
        self.example.start(f"{store.name}-companion", *self.commands[store.name])

    def start_proxy(self, name: str, routes: list[dict[str, object]]) -> Any:
        settings: dict[str, object] = {
            "listen": {"data": ANY_PORT, "admin": ANY_PORT},
            "router": {"id": name},
            "pools": {"blobs": {"gossip": {"seeds": self.seeds}}},
            "routes": [route | {"pool": "blobs"} for route in routes],
        }
        directory = self.example.directory / name
        directory.mkdir()
        (directory / "proxy.yaml").write_text(json.dumps(settings))
        return self.example.start_ringway(name, "proxy", directory / "proxy.yaml", STATE_DIRECTORY=str(directory))


class Load:
    """One run of `ringway load`."""

    def __init__(self, example: Example, targets: list[str], *options: str) -> None:
        self.example = example
        self.report = example.directory / "load.json"
        self.report.unlink(missing_ok=True)
        arguments = [word for target in targets for word in ("--target", target)]
        example.start("load", example.ringway, "load", *arguments, *options, "--json", self.report)

    def interrupt(self) -> Any:
        self.example.processes["load"].send_signal(signal.SIGINT)
        return self.result()

    def result(self) -> Any:
        """Waits for the end, and returns the report."""
        self.example.processes["load"].wait(MOVE_SECONDS_MAX)
        del self.example.processes["load"]
        if not self.report.exists():
            raise Failure(f"`ringway load` has no result: {self.example.log('load')}")
        return json.loads(self.report.read_text())


def stop(example: Example, name: str, how: signal.Signals) -> None:
    example.processes[name].send_signal(how)
    try:
        example.processes[name].wait(TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired as error:
        raise Failure(f"{name} has not ended after {how.name}") from error
    del example.processes[name]
