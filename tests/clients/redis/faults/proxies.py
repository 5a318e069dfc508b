"""The two proxies under test, and the commands of their operator."""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from history import History
from processes import Process, free_port, until
from resp import HOST, ask
from servers import Replicas, Shard

COMMAND_SECONDS_MAX = 30


@dataclass(frozen=True)
class Settings:
    workers: int
    hold_seconds: int
    head_timeout_seconds: int


# The first proxy gives up during most faults, and the second one waits for their end.
PROXY_SETTINGS = {"proxy1": Settings(1, 2, 3), "proxy2": Settings(2, 10, 8)}


class Proxy(Process):
    def __init__(self, name: str, program: str, topology: Replicas, root: Path, history: History) -> None:
        super().__init__(name, [program, "proxy", "ringway.yaml"], root, history)
        self.port = free_port()
        self._admin = f"{HOST}:{free_port()}"
        self._program = program
        self._settings = PROXY_SETTINGS[name]
        self._reloads = 0
        servers = ", ".join(f'{shard.name}: "{shard.primary.address}"' for shard in topology.shards)
        self._fixed_lines = [
            f'listen: {{ admin: "{self._admin}", data: "{HOST}:{free_port()}" }}',
            f"edge: {{ workers: {self._settings.workers} }}",
            f"upstream: {{ head_timeout: {self._settings.head_timeout_seconds}s }}",
            "pools:",
            "  main:",
            f"    list: {{ {servers} }}",
            f'    redis: {{ listen: "{HOST}:{self.port}", {topology.proxy_setting()} }}',
        ]
        self._write_file()

    def start(self, *arguments: str) -> None:
        super().start(*arguments)
        until(f"{self.name} answers", lambda: ask(self.port, "PING"))

    def reload(self) -> subprocess.CompletedProcess[str]:
        """Reloads a file with another hold time."""
        self._reloads += 1
        self._write_file()
        return self.run("reload")

    def serves(self, shard: Shard) -> bool:
        """Whether a write through this proxy reaches the shard's primary."""
        key = f"probe:{self.name}:{{{shard.tag}}}"
        count = ask(self.port, "INCR", key)
        return shard.primary.ask("GET", key) == str(count)

    def is_status_ok(self) -> bool:
        return self.run("status").returncode == 0

    def offered_digests(self) -> list[str]:
        return re.findall(r"ringway commit (main-\w+)", self.run("status", "--json").stdout)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a command of `ringway` against this proxy. `stdout` of the result includes standard error."""
        return subprocess.run(
            [self._program, *arguments, "--admin", f"http://{self._admin}"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )

    def _write_file(self) -> None:
        hold = f"hold: {{ time: {self._settings.hold_seconds + self._reloads % 2}s }}"
        (self.directory / "ringway.yaml").write_text("\n".join([hold, *self._fixed_lines]) + "\n")
