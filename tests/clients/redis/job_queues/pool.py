"""A proxy with default settings in front of real servers, and the commands of its operator."""

import contextlib
import json
import re
import subprocess
from pathlib import Path

from groups import ProcessGroup
from history import History
from processes import Stuck, free_port, until
from resp import HOST, ask
from servers import Server

# docs/guide/redis.md has the same groups.
TOGETHER = [
    "bull:*",
    "rq:*",
    "*queues:*",
    "asgi*",
    "dramatiq*",
    "arq:*",
    ["celery*", "_kombu*", "unacked*", "*.pidbox*"],
]
# Slowness alone must not fail the run.
STEP_SECONDS_MAX = 180
# The time that the notification MOVING gives a client.
LEAVE_SECONDS = 15


class Pool:
    def __init__(self, program, root, cleanup, log):
        self.port = free_port()
        self._admin = f"{HOST}:{free_port()}"
        self._data = f"{HOST}:{free_port()}"
        self._program = program
        self._root = root
        self._cleanup = cleanup
        self._log = log
        self._file = root / "ringway.yaml"
        self._servers = {}
        self._pid = None
        self._old_pids = []

    def start(self, names):
        self._list_servers(names)
        # The successors of hot restarts are no children of this program, but they stay in the process group.
        proxy = ProcessGroup([self._program, "proxy", self._file], self._root / "proxy.log")
        self._cleanup.callback(proxy.close)
        self._pid = proxy.leader.pid
        until("the proxy serves", lambda: ask(self.port, "SET", "probe", 1), STEP_SECONDS_MAX)

    def move_to(self, names):
        self._list_servers(names)
        self._operate("reload")
        digest = until("the proxy offers a move", self._offered_digest, STEP_SECONDS_MAX)
        self._operate("commit", digest, "--move")
        self._operate("status", "--wait")

    def end_servers_except(self, names):
        for name in self._servers.keys() - set(names):
            self._servers.pop(name).close()

    def restart(self):
        successor = json.loads(self._operate("restart", "--json"))
        self._old_pids.append(self._pid)
        self._pid = successor["pid"]

    def give_clients_time_to_leave(self):
        """Waits for the end of the last replaced process. A client that is never quiet may stay there for longer."""
        with contextlib.suppress(Stuck):
            until("the old process ends", lambda: not is_running(self._old_pids[-1]), LEAVE_SECONDS)

    def wait_for_old_processes(self):
        """Returns when all clients have left the processes that restarts have replaced."""
        until("the old processes end", lambda: not any(map(is_running, self._old_pids)), STEP_SECONDS_MAX)

    def servers_with(self, key):
        """Asks the servers themselves, not the proxy."""
        return {name for name, server in self._servers.items() if server.ask("EXISTS", key)}

    def _list_servers(self, names):
        """Starts the new servers among these, and writes the proxy's file."""
        for name in names:
            if name not in self._servers:
                server = Server(name, self._root, History(), has_relay=False, is_cluster_node=False)
                self._servers[name] = self._cleanup.enter_context(contextlib.closing(server))
                server.start()
        pool = {
            "list": {name: self._servers[name].address for name in names},
            "redis": {"listen": f"{HOST}:{self.port}", "together": TOGETHER, "transactions": "split"},
        }
        settings = {"listen": {"admin": self._admin, "data": self._data}, "pools": {"main": pool}}
        self._file.write_text(json.dumps(settings))

    def _offered_digest(self):
        offer = re.search(r"ringway commit (main-\w+) --move", self._run("status", "--json").stdout)
        return offer[1] if offer else None

    def _operate(self, *arguments):
        """Runs a command of `ringway` that must succeed, and returns its output."""
        result = self._run(*arguments)
        if result.returncode != 0:
            output = result.stdout + result.stderr
            raise Stuck(f"`ringway {' '.join(arguments)}` has ended with code {result.returncode}:\n{output}")
        return result.stdout

    def _run(self, *arguments):
        command = [self._program, *arguments, "--admin", f"http://{self._admin}"]
        try:
            return subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=STEP_SECONDS_MAX
            )
        except subprocess.TimeoutExpired as error:
            raise Stuck(str(error)) from error


def is_running(pid):
    """A process that has ended stays a zombie until its parent collects it, and counts as ended here."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return "State:\tZ" not in status
