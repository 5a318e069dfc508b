"""Clients that push unique tokens through the proxies, and record what they are told."""

import contextlib
import hashlib
import random
import threading
import time
from dataclasses import dataclass, field

from audit import Violation
from history import History, Outcome, Read, Write
from proxies import Proxy
from resp import Command, Connection, Error, Reply, UnexpectedReply, encode, strings
from servers import Shard

# With ten clients, this pause gives about 200 commands a second.
PAUSE_SECONDS = 0.25
STEPS_MAX = 5
# Longer than any fault, hold time and head timeout in a row.
REPLY_SECONDS_MAX = 40
WAIT_MILLISECONDS = 200
READ_TOKENS = 50
UNKNOWN_OUTCOME_WORDS = "may have been done"


@dataclass
class Step:
    """A command, or a transaction, of a pipeline."""

    commands: list[Command]
    writes: list[Write] = field(default_factory=list)


class Client:
    """Has two lists on each of its shards. A client that `leaves` often closes its connection within a pipeline."""

    def __init__(
        self,
        name: str,
        proxies: list[Proxy],
        shards: list[Shard],
        history: History,
        seed: str,
        *,
        sends_wait: bool,
        leaves: bool,
    ) -> None:
        self.commands_sent = 0
        self.violations: list[Violation] = []
        self._name = name
        self._proxies = proxies
        self._shards = shards
        self._history = history
        self._random = random.Random(f"{seed} {name}")
        self._sends_wait = sends_wait
        self._leaves = leaves
        # Each client has its own script, so that another client's `SCRIPT LOAD` cannot hide a missing one.
        self._script = f"return redis.call('RPUSH', KEYS[1], ARGV[1]) -- {name}"
        self._connections = 0
        self._sequence = 0
        # The state of the current connection.
        self._proxy = proxies[0]
        self._is_script_loaded = False
        self._unconfirmed: list[Write] = []
        self._last_writes: dict[str, Write] = {}

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(PAUSE_SECONDS):
            self._proxy = self._random.choice(self._proxies)
            try:
                with contextlib.closing(Connection(self._proxy.port, REPLY_SECONDS_MAX)) as connection:
                    self._converse(connection, stop)
            except TimeoutError:
                self._report("no reply", f"waited {REPLY_SECONDS_MAX} s")
            except UnexpectedReply as error:
                self._report("wrong reply", str(error))
            except OSError:
                # The proxy is down or has closed this client. Unanswered writes keep their unknown outcome.
                pass

    def _converse(self, connection: Connection, stop: threading.Event) -> None:
        self._connections += 1
        self._unconfirmed, self._last_writes = [], {}
        self._is_script_loaded = isinstance(connection.call("SCRIPT", "LOAD", self._script), str)
        while not stop.wait(self._random.uniform(0, 2 * PAUSE_SECONDS)):
            steps = [self._step() for _ in range(self._random.randint(1, STEPS_MAX))]
            if self._sends_wait and self._random.random() < 0.15:
                steps.append(Step([("WAIT", 1, WAIT_MILLISECONDS)]))
            commands = [command for step in steps for command in step.commands]
            self.commands_sent += len(commands) + 1
            # The reply to `PING` proves that the connection stayed open after an error.
            data = encode([*commands, ("PING",)])
            if self._leaves and self._random.random() < 0.2:
                connection.send(data[: self._random.choice([len(data), self._random.randrange(len(data))])])
                return
            self._exchange(connection, data, steps)

    def _step(self) -> Step:
        shard = self._random.choice(self._shards)
        key, other_key = self._random.sample([f"list:{self._name}:{side}:{{{shard.tag}}}" for side in "ab"], 2)
        kind = self._random.random()
        if kind < 0.2:
            return Step([("LRANGE", key, -READ_TOKENS, -1)])
        self._sequence += 1
        step = Step([])
        self._add_push(step, shard, key)
        if kind < 0.5:
            self._add_push(step, shard, other_key)
            step.commands = [("MULTI",), *step.commands, ("EXEC",)]
        return step

    def _add_push(self, step: Step, shard: Shard, key: str) -> None:
        connection = f"{self._name}.{self._connections}"
        token = f"{connection}.{self._sequence}"
        write = Write(key, token, shard.name, self._proxy.name, connection, self._sequence, time.monotonic())
        if self._random.random() < 0.7:
            step.commands.append(("RPUSH", key, token))
        elif self._is_script_loaded:
            write.is_evalsha = True
            step.commands.append(("EVALSHA", hashlib.sha1(self._script.encode()).hexdigest(), 1, key, token))
        else:
            step.commands.append(("EVAL", self._script, 1, key, token))
        step.writes.append(write)
        self._history.writes.append(write)

    def _exchange(self, connection: Connection, data: bytes, steps: list[Step]) -> None:
        sent = time.monotonic()
        connection.send(data)
        for step in steps:
            replies = [connection.read() for _ in step.commands]
            if step.writes:
                self._record_writes(step.writes, replies[-1])
            elif not isinstance(replies[0], Error):
                self._record_query(step.commands[0], replies[0], sent)
        if (pong := connection.read()) != "PONG" and not isinstance(pong, Error):
            raise UnexpectedReply(f"expected PONG, got {pong!r}")
        for write in (write for step in steps for write in step.writes):
            if pong == "PONG" and write.error and UNKNOWN_OUTCOME_WORDS not in write.error:
                write.outcome = Outcome.REFUSED

    def _record_writes(self, writes: list[Write], reply: Reply) -> None:
        if isinstance(reply, Error) or len(writes) == 1:
            results: list[Reply] = [reply] * len(writes)
        elif isinstance(reply, list) and len(reply) == len(writes):
            results = reply
        else:
            raise UnexpectedReply(f"expected {len(writes)} results of EXEC, got {reply!r}")
        for write, result in zip(writes, results, strict=True):
            write.answered = time.monotonic()
            if isinstance(result, Error):
                write.error = result.text
            elif isinstance(result, int):
                write.outcome = Outcome.ACKNOWLEDGED
                self._unconfirmed.append(write)
                self._last_writes[write.key] = write
            else:
                raise UnexpectedReply(f"expected the length of {write.key}, got {result!r}")

    def _record_query(self, command: Command, reply: Reply, sent: float) -> None:
        if command[0] == "LRANGE":
            key = str(command[1])
            self._history.reads.append(Read(key, strings(reply), time.monotonic(), self._last_writes.get(key)))
        elif not isinstance(reply, int):
            raise UnexpectedReply(f"expected a number of replicas, got {reply!r}")
        elif reply >= 1:
            for write in self._unconfirmed:
                write.confirmed = sent
            self._unconfirmed = []

    def _report(self, kind: str, detail: str) -> None:
        self.violations.append(Violation(kind, time.monotonic(), f"{self._name} at {self._proxy.name}: {detail}"))


def make_clients(
    proxies: list[Proxy], shards: list[Shard], history: History, seed: str, sends_wait: bool
) -> list[Client]:
    """A client of one shard goes on while another shard's commands are held."""
    roles = [([proxy], [shard], False) for proxy in proxies for shard in shards]
    roles += [([proxy], shards, False) for proxy in proxies]
    roles += [(proxies, shards, True)] * 2
    return [
        Client(f"c{number}", own_proxies, own_shards, history, seed, sends_wait=sends_wait, leaves=leaves)
        for number, (own_proxies, own_shards, leaves) in enumerate(roles)
    ]
