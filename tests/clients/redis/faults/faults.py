"""The faults. Each function causes one fault, lets it last for some seconds, and undoes it."""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from audit import Violation
from history import History, Lists, Span
from observers import read_lists
from processes import Process, until
from proxies import Proxy
from resp import fields
from servers import Cluster, Replicas, Sentinels, Shard

# The proxy follows the successor of a primary that has been silent for 2 s.
SILENCE_BEFORE_PROMOTION_SECONDS = 3.5
# Clearly more than the time in which a proxy may still use a deposed primary.
DEPOSED_SECONDS = 2.0


@dataclass(frozen=True)
class Target:
    """What one fault may act on, and where the fault leaves its records."""

    topology: Replicas
    shard: Shard
    proxy: Proxy
    random: random.Random
    history: History
    # The lists of shards just before they were emptied.
    archives: list[Lists]
    violations: list[Violation]
    note: Callable[[str], None]

    def pause(self, shortest: float = 2.0, longest: float = 4.5) -> None:
        time.sleep(self.random.uniform(shortest, longest))


def planned_failover(target: Target) -> None:
    primary, start = target.shard.primary, time.monotonic()
    target.note(f"planned failover from {primary.name}")
    target.topology.hand_over(target.shard)
    target.note(f"{target.shard.primary.name} is the primary")
    time.sleep(DEPOSED_SECONDS)
    if not isinstance(target.topology, Sentinels):
        target.history.handovers.append(Span(primary.name, start, time.monotonic()))


def crash_primary(target: Target) -> None:
    """The replica misses the last second of writes. The former primary returns as a primary, with old data."""
    primary, replica = target.shard.primary, target.shard.replica
    primary.ask("SAVE")
    target.note(f"{replica.name} stops replicating")
    replica.freeze()
    primary.ask("CLIENT", "KILL", "TYPE", "replica")
    target.pause(0.5, 1.5)
    target.note(f"kill {primary.name}")
    primary.kill()
    replica.thaw()
    target.pause(0.5, 2.5)
    target.topology.replace_primary(target.shard)
    target.note(f"{replica.name} is the primary")
    target.pause(1.0, 1.5)
    target.note(f"start {primary.name}")
    primary.start()
    time.sleep(DEPOSED_SECONDS)


def depose_frozen_primary(target: Target) -> None:
    primary = target.shard.primary
    target.note(f"freeze {primary.name}")
    primary.freeze()
    time.sleep(SILENCE_BEFORE_PROMOTION_SECONDS)
    target.topology.replace_primary(target.shard)
    target.note(f"{target.shard.primary.name} is the primary")
    target.pause(1.2, 2.5)
    target.note(f"thaw {primary.name}")
    primary.thaw()
    time.sleep(DEPOSED_SECONDS)


def freeze_server(target: Target) -> None:
    _freeze(target, target.random.choice([target.shard.primary, target.shard.primary, target.shard.replica]))


def freeze_sentinel(target: Target) -> None:
    """Always the last sentinel: a thawed one takes no action for 30 s, and failovers need the other two."""
    _freeze(target, list(target.topology.sentinels.values())[-1])


def freeze_proxy(target: Target) -> None:
    _freeze(target, target.proxy)


def _freeze(target: Target, process: Process) -> None:
    target.note(f"freeze {process.name}")
    process.freeze()
    target.pause()
    target.note(f"thaw {process.name}")
    process.thaw()


def fill_server(target: Target) -> None:
    server = target.shard.primary
    target.note(f"{server.name} is full")
    server.ask("CONFIG", "SET", "maxmemory", 1)
    target.pause()
    server.ask("CONFIG", "SET", "maxmemory", 0)
    target.note(f"{server.name} has memory again")


def fail_saves(target: Target) -> None:
    """A directory in the snapshot's place fails the save even for root."""
    server = target.shard.primary
    target.note(f"{server.name} cannot save")
    server.snapshot.unlink(missing_ok=True)
    server.snapshot.mkdir()
    server.ask("CONFIG", "SET", "save", "3600 1")
    until(f"{server.name} begins to save", lambda: server.ask("BGSAVE"))
    until("the save fails", lambda: fields(server.ask("INFO", "persistence"))["rdb_last_bgsave_status"] == "err")
    target.pause()
    server.snapshot.rmdir()
    until(f"{server.name} saves", lambda: server.ask("SAVE"))
    server.ask("CONFIG", "SET", "save", "")
    target.note(f"{server.name} can save again")


def slow_path(target: Target) -> None:
    server = target.shard.primary
    assert server.relay
    delay = target.random.uniform(0.1, 0.8)
    target.note(f"the path to {server.name} takes {delay:.1f} s each way")
    server.relay.requests.delay_seconds = server.relay.replies.delay_seconds = delay
    target.pause()
    server.relay.requests.delay_seconds = server.relay.replies.delay_seconds = 0
    target.note(f"the path to {server.name} is fast again")


def cut_requests(target: Target) -> None:
    _cut(target, "requests")


def cut_replies(target: Target) -> None:
    _cut(target, "replies")


def _cut(target: Target, name: str) -> None:
    """The cut outlasts the head timeout of the first proxy."""
    server = target.shard.primary
    assert server.relay
    direction = server.relay.requests if name == "requests" else server.relay.replies
    target.note(f"{name} of {server.name} are held back")
    direction.is_cut = True
    target.pause(3.8, 5.0)
    direction.is_cut = False
    target.note(f"{name} of {server.name} arrive")


def restore_snapshot(target: Target) -> None:
    start = time.monotonic()
    target.note(f"snapshot of {target.shard.primary.name}")
    target.shard.primary.ask("SAVE")
    snapshot = target.shard.primary.snapshot.read_bytes()
    target.pause(1.0, 2.0)
    _roll_back(target, start, snapshot)


def restart_empty(target: Target) -> None:
    """The archive keeps the shard's earlier tokens in the audit."""
    start = time.monotonic()
    target.archives.append(read_lists(target.shard))
    _roll_back(target, start, None)
    if target.topology.is_cluster:
        return
    digest = until(f"{target.proxy.name} offers a commit for the empty server", target.proxy.offered_digests)[0]
    target.pause(0.5, 1.5)

    def commit() -> bool:
        offers = target.proxy.offered_digests()[:1]
        return any(target.proxy.run("commit", offer, "--abandon-keys").returncode == 0 for offer in offers)

    until(f"{target.proxy.name} takes `ringway commit {digest}`", commit)
    target.note(f"commit at {target.proxy.name}")


def _roll_back(target: Target, start: float, snapshot: bytes | None) -> None:
    """The replica is replaced too, so that the result does not depend on a race with its promotion."""
    shard = target.shard
    target.note(f"restart both servers of {shard.name} {'from the snapshot' if snapshot else 'empty'}")
    for server in (shard.primary, shard.replica):
        server.kill()
        server.snapshot.unlink(missing_ok=True)
        if snapshot:
            server.snapshot.write_bytes(snapshot)
    target.history.rollbacks.append(Span(shard.name, start, time.monotonic()))
    target.topology.start_shard(shard)


def crash_proxy(target: Target) -> None:
    target.note(f"kill {target.proxy.name}")
    target.proxy.kill()
    target.pause(0.2, 3.0)
    target.note(f"start {target.proxy.name}")
    target.proxy.start()


def reload_proxy(target: Target) -> None:
    for _ in range(3):
        target.note(f"reload {target.proxy.name}")
        result = target.proxy.reload()
        if result.returncode != 0:
            target.violations.append(Violation("reload failed", time.monotonic(), result.stdout))
        target.pause(0.3, 1.2)


def flush_scripts(target: Target) -> None:
    start = time.monotonic()
    target.note(f"SCRIPT FLUSH at {target.shard.primary.name}")
    target.shard.primary.ask("SCRIPT", "FLUSH")
    target.history.script_flushes.append(Span(target.shard.name, start, time.monotonic()))
    target.pause(1.0, 2.0)


Fault = Callable[[Target], None]


def faults_for(topology: Replicas) -> dict[Fault, set[str]]:
    """The faults of a topology with their locks. Two faults with a common lock never run together."""
    # A cluster's election needs two of the three primaries.
    election = {"election"} if isinstance(topology, Cluster) else set()
    # Without an arbiter, a proxy that missed the primary's silence sees two primaries, and rightly keeps the former.
    witness = {"proxy"} if type(topology) is Replicas else set()
    faults: dict[Fault, set[str]] = {
        planned_failover: election,
        crash_primary: election,
        depose_frozen_primary: election | witness,
        freeze_server: election,
        fill_server: set(),
        fail_saves: set(),
        restore_snapshot: election,
        restart_empty: election | {"proxy"},
        flush_scripts: set(),
        freeze_proxy: {"proxy"},
        crash_proxy: {"proxy"},
        reload_proxy: {"proxy"},
    }
    if topology.has_relays:
        faults |= {slow_path: set(), cut_requests: set(), cut_replies: set()}
    if topology.sentinels:
        faults[freeze_sentinel] = set()
    return faults
