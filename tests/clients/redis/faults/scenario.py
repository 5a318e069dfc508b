"""One run: starts servers, proxies and clients, applies the seeded faults, and audits the result."""

import contextlib
import random
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from audit import Violation, audit
from clients import REPLY_SECONDS_MAX, make_clients
from faults import Fault, Target, faults_for
from history import History, Lists, Outcome
from losses import LossWindow, loss_windows
from observers import HEARTBEAT_PREFIX, read_lists, send_heartbeats, watch_sentinel
from processes import Stuck, until
from proxies import PROXY_SETTINGS, Proxy
from resp import UnexpectedReply, ask, strings
from servers import TOPOLOGIES

PAIR_PROBABILITY = 0.75
SECOND_FAULT_DELAY_SECONDS_MAX = 2.0
QUIET_SECONDS = 1.0
# `ringway status` counts the failed commands of the last minute.
STATUS_SECONDS_MAX = 90
TAGS_TRIED = 64
LOG_LINES_MAX = 10
RUN_ERRORS = (Stuck, OSError, UnexpectedReply, subprocess.TimeoutExpired)


@dataclass
class Report:
    start: float = field(default_factory=time.monotonic)
    commands: int = 0
    outcomes: Counter[Outcome] = field(default_factory=Counter)
    allowed_losses: int = 0
    violations: list[Violation] = field(default_factory=list)
    timeline: list[tuple[float, str]] = field(default_factory=list)
    windows: list[LossWindow] = field(default_factory=list)


def run_scenario(name: str, program: str, seed: int, seconds: float) -> Report:
    with contextlib.ExitStack() as cleanup:
        scenario = Scenario(name, program, seed, cleanup)
        with scenario.reporting("run failed"):
            scenario.run(seconds)
        scenario.check_processes()
        return scenario.report


class Scenario:
    def __init__(self, name: str, program: str, seed: int, cleanup: contextlib.ExitStack) -> None:
        root = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="ringway-redis-faults-")))
        self.report = Report()
        self._seed = f"{seed} {name}"
        self._history = History()
        self._archives: list[Lists] = []
        self._topology = TOPOLOGIES[name](root, self._history, cleanup)
        self._shards = self._topology.shards
        self._proxies = [
            cleanup.enter_context(contextlib.closing(Proxy(proxy, program, self._topology, root, self._history)))
            for proxy in PROXY_SETTINGS
        ]
        self._stop = threading.Event()
        cleanup.callback(self._stop.set)

    def run(self, seconds: float) -> None:
        self._start()
        sends_wait = not self._topology.is_cluster
        clients = make_clients(self._proxies, self._shards, self._history, self._seed, sends_wait)
        threads = self._start_observers() + [self._spawn(partial(client.run, self._stop)) for client in clients]
        self.report.start = time.monotonic()
        with self.reporting("no recovery"):
            self._apply_faults(self.report.start + seconds)
        for proxy in self._proxies:
            self._check_status(proxy)
        self._stop.set()
        for thread in threads:
            thread.join(REPLY_SECONDS_MAX)
        # The last commands of a client that has left may still be on their way.
        time.sleep(QUIET_SECONDS)
        for client in clients:
            self.report.commands += client.commands_sent
            self.report.violations += client.violations
        self.report.outcomes = Counter(write.outcome for write in self._history.writes)
        lists = self._audit()
        for proxy in self._proxies:
            with self.reporting("no recovery"):
                self._check_served(proxy, lists)

    def check_processes(self) -> None:
        for process in [*self._proxies, *self._topology.servers, *self._topology.sentinels.values()]:
            if (code := process.exit_code()) is not None:
                log = "\n".join(process.log.read_text(errors="replace").splitlines()[-LOG_LINES_MAX:])
                self._add_violation("process ended", f"{process.name} exited with {code}:\n{log}")

    @contextlib.contextmanager
    def reporting(self, kind: str) -> Iterator[None]:
        try:
            yield
        except RUN_ERRORS as error:
            self._add_violation(kind, str(error))

    def _start(self) -> None:
        self._topology.start()
        for shard in self._shards:
            self._topology.settle(shard)
        for proxy in self._proxies:
            proxy.start()
        # The shard of a tag is found by trial, which is the same for all topologies.
        for number in range(TAGS_TRIED):
            until("the first proxy takes a write", partial(ask, self._proxies[0].port, "SET", f"tag:{{t{number}}}", 1))
        for shard in self._shards:
            shard.tag = min(strings(shard.primary.ask("KEYS", "tag:*"))).removeprefix("tag:{").removesuffix("}")
        self._recover()

    def _start_observers(self) -> list[threading.Thread]:
        tasks = [
            partial(send_heartbeats, shard, server, self._history, self._stop)
            for shard in self._shards
            for server in (shard.primary, shard.replica)
        ]
        if (named := self._history.named_by_sentinel) is not None:
            sentinels = self._topology.sentinels
            tasks += [partial(watch_sentinel, port, self._topology, named, self._stop) for port in sentinels]
        return [self._spawn(task) for task in tasks]

    def _apply_faults(self, deadline: float) -> None:
        """The seed fixes the faults, their targets and their pauses. The machine decides the rest of the timing."""
        schedule = random.Random(self._seed)
        time.sleep(QUIET_SECONDS)
        for faults in _rounds(faults_for(self._topology), schedule):
            if time.monotonic() >= deadline:
                return
            threads: list[threading.Thread] = []
            for fault, shard in zip(faults, schedule.sample(self._shards, len(faults)), strict=True):
                if threads:
                    time.sleep(schedule.uniform(0, SECOND_FAULT_DELAY_SECONDS_MAX))
                target = Target(
                    self._topology,
                    shard,
                    schedule.choice(self._proxies),
                    random.Random(schedule.random()),
                    self._history,
                    self._archives,
                    self.report.violations,
                    self._note,
                )
                threads.append(self._spawn(partial(fault, target)))
            for thread in threads:
                thread.join()
            self._recover()
            time.sleep(QUIET_SECONDS)

    def _recover(self) -> None:
        for shard in self._shards:
            self._topology.settle(shard)
            for proxy in self._proxies:
                until(f"{proxy.name} serves {shard.name}", partial(proxy.serves, shard))
        self._note("all served by " + ", ".join(shard.primary.name for shard in self._shards))

    def _check_status(self, proxy: Proxy) -> None:
        """The clients still run: without recent commands, the status counts the failures of ten minutes."""
        try:
            until("`ringway status` exits with 0", proxy.is_status_ok, STATUS_SECONDS_MAX, poll_seconds=2)
        except Stuck as error:
            self._add_violation("bad status", f"{proxy.name}: {error}\n{proxy.run('status').stdout}")

    def _audit(self) -> Lists:
        """Returns the clients' lists as the primaries hold them."""
        final = {key: tokens for shard in self._shards for key, tokens in read_lists(shard).items()}
        lists: Lists = {}
        heartbeats: set[str] = set()
        for key, tokens in (item for part in [*self._archives, final] for item in part.items()):
            if key.startswith(HEARTBEAT_PREFIX):
                heartbeats.update(tokens)
            else:
                lists.setdefault(key, []).extend(tokens)
        self.report.windows = loss_windows(self._history, heartbeats)
        verdict = audit(self._history, lists, self.report.windows)
        self.report.violations += verdict.violations
        self.report.allowed_losses = verdict.allowed_losses
        if not self.report.outcomes[Outcome.ACKNOWLEDGED]:
            self._add_violation("nothing tested", "no write was acknowledged")
        if not self._topology.is_cluster and not any(write.confirmed for write in self._history.writes):
            self._add_violation("nothing tested", "WAIT confirmed no write")
        return {key: final.get(key, []) for key in sorted({write.key for write in self._history.writes})}

    def _check_served(self, proxy: Proxy, lists: Lists) -> None:
        for key, tokens in lists.items():
            if ask(proxy.port, "LRANGE", key, 0, -1) != tokens:
                self._add_violation("stale read", f"{proxy.name} and the primary differ on {key} at the end")

    def _spawn(self, task: Callable[[], None]) -> threading.Thread:
        """Any exception in the thread fails the run."""

        def run() -> None:
            try:
                task()
            except Exception as error:
                self._add_violation("run failed", repr(error))
                if not isinstance(error, RUN_ERRORS):
                    raise

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def _note(self, event: str) -> None:
        self.report.timeline.append((time.monotonic(), event))

    def _add_violation(self, kind: str, detail: str) -> None:
        self.report.violations.append(Violation(kind, time.monotonic(), detail))


def _rounds(locks: dict[Fault, set[str]], schedule: random.Random) -> Iterator[list[Fault]]:
    """Yields one or two faults at a time. Every fault comes once before any fault comes again."""
    while True:
        remaining = schedule.sample(list(locks), len(locks))
        while remaining:
            faults = [remaining.pop()]
            partners = [fault for fault in remaining if not locks[fault] & locks[faults[0]]]
            if partners and schedule.random() < PAIR_PROBABILITY:
                faults.append(partners[0])
                remaining.remove(partners[0])
            yield faults
