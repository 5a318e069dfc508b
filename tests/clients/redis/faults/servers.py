"""Three shards of real servers, in the three ways in which a shard gets its primary."""

import contextlib
import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from history import History
from processes import CLUSTER_BUS_OFFSET, Process, free_port, until
from relay import Relay
from resp import HOST, Reply, ask, fields, strings

SHARD_NAMES = ("r1", "r2", "r3")
SERVER_PROGRAM = os.environ.get("RINGWAY_REDIS_SERVER", "redis-server")
if os.sep in SERVER_PROGRAM:
    # Servers run in their own directories. Links stay unresolved, because Redis chooses its mode by its name.
    SERVER_PROGRAM = os.path.abspath(SERVER_PROGRAM)
FAILURE_DETECTION_MILLISECONDS = 3_000
SLOTS = 16_384


class Server(Process):
    """`port` is for the harness. Proxies and other servers use `public_port`, which is the relay's if there is one."""

    def __init__(self, name: str, root: Path, history: History, *, has_relay: bool, is_cluster_node: bool) -> None:
        self.port = free_port()
        self.public_port = free_port() if has_relay else self.port
        self.relay = Relay(self.public_port, self.port) if has_relay else None
        settings: dict[str, str | int] = {
            "bind": HOST,
            "port": self.port,
            "save": "",
            "repl-diskless-sync-delay": 0,
            "replica-announce-port": self.public_port,
        }
        if is_cluster_node:
            settings |= {
                "cluster-enabled": "yes",
                "cluster-node-timeout": FAILURE_DETECTION_MILLISECONDS,
                "cluster-announce-port": self.public_port,
                "cluster-announce-bus-port": self.port + CLUSTER_BUS_OFFSET,
                "cluster-require-full-coverage": "no",
                "cluster-replica-validity-factor": 0,
                "cluster-allow-replica-migration": "no",
            }
        arguments = [word for setting, value in settings.items() for word in (f"--{setting}", str(value))]
        super().__init__(name, [SERVER_PROGRAM, *arguments], root, history)
        self.snapshot = self.directory / "dump.rdb"
        self.address = f"{HOST}:{self.public_port}"

    def start(self, *arguments: str) -> None:
        super().start(*arguments)
        until(f"{self.name} answers", lambda: self.ask("PING"))
        if self.relay:
            self.relay.listen()

    def kill(self) -> None:
        super().kill()
        if self.relay:
            self.relay.refuse()

    def close(self) -> None:
        super().close()
        if self.relay:
            self.relay.close()

    def ask(self, *command: str | int) -> Reply:
        return ask(self.port, *command)

    def is_primary(self) -> bool:
        return fields(self.ask("INFO", "replication"))["role"] == "master"

    def replicates(self, primary: "Server") -> bool:
        info = fields(self.ask("INFO", "replication"))
        return (info.get("master_port"), info.get("master_link_status")) == (str(primary.public_port), "up")


@dataclass
class Shard:
    name: str
    primary: Server
    replica: Server
    # A hash tag whose keys live on this shard.
    tag: str = ""

    def swap_roles(self) -> None:
        self.primary, self.replica = self.replica, self.primary


class Replicas:
    """Primaries with replicas, which the harness promotes. The other two topologies extend this one."""

    has_relays = True
    is_cluster = False

    def __init__(self, root: Path, history: History, cleanup: contextlib.ExitStack) -> None:
        def server(name: str) -> Server:
            made = Server(name, root, history, has_relay=self.has_relays, is_cluster_node=self.is_cluster)
            return cleanup.enter_context(contextlib.closing(made))

        self.shards = [Shard(name, server(f"{name}a"), server(f"{name}b")) for name in SHARD_NAMES]
        self.servers = [server for shard in self.shards for server in (shard.primary, shard.replica)]
        self.sentinels: dict[int, Process] = {}

    def start(self) -> None:
        for shard in self.shards:
            self.start_shard(shard)

    def start_shard(self, shard: Shard) -> None:
        shard.primary.start()
        shard.replica.start("--replicaof", HOST, str(shard.primary.public_port))

    def proxy_setting(self) -> str:
        replicas = ", ".join(f'{shard.name}: ["{shard.replica.address}"]' for shard in self.shards)
        return f"replicas: {{ {replicas} }}"

    def hand_over(self, shard: Shard) -> None:
        """Makes the replica the primary in the planned way."""
        shard.primary.ask("FAILOVER")
        until(f"{shard.replica.name} is a primary", shard.replica.is_primary)
        shard.swap_roles()

    def replace_primary(self, shard: Shard) -> None:
        """Returns when the replica has succeeded a primary that does not answer."""
        shard.replica.ask("REPLICAOF", "NO", "ONE")
        shard.swap_roles()

    def settle(self, shard: Shard) -> None:
        """Returns when the shard has one primary, and a replica of that primary."""
        until(f"{shard.name} has a primary and a replica", lambda: self._is_settled(shard))

    def _is_settled(self, shard: Shard) -> bool:
        if shard.replica.is_primary():
            shard.replica.ask("REPLICAOF", HOST, shard.primary.public_port)
        return shard.replica.replicates(shard.primary)


class Sentinels(Replicas):
    # Sentinels and proxies use the same addresses, so a relay could not disturb the proxies alone.
    has_relays = False

    def __init__(self, root: Path, history: History, cleanup: contextlib.ExitStack) -> None:
        super().__init__(root, history, cleanup)
        history.named_by_sentinel = {server.name: [] for server in self.servers}
        for number in (1, 2, 3):
            sentinel = Process(f"sentinel{number}", [SERVER_PROGRAM, "sentinel.conf", "--sentinel"], root, history)
            self.sentinels[free_port()] = cleanup.enter_context(contextlib.closing(sentinel))

    def start(self) -> None:
        super().start()
        # A sentinel that misses a replica at its start looks again only after 10 s.
        for shard in self.shards:
            until(f"{shard.name} has a replica", partial(shard.replica.replicates, shard.primary))
        for port, sentinel in self.sentinels.items():
            lines = [f"bind {HOST}", f"port {port}"]
            for shard in self.shards:
                lines += [
                    f"sentinel monitor {shard.name} {HOST} {shard.primary.port} 2",
                    f"sentinel down-after-milliseconds {shard.name} {FAILURE_DETECTION_MILLISECONDS}",
                    f"sentinel failover-timeout {shard.name} {FAILURE_DETECTION_MILLISECONDS}",
                ]
            (sentinel.directory / "sentinel.conf").write_text("\n".join(lines) + "\n")
            sentinel.start()

    def proxy_setting(self) -> str:
        return "sentinels: [" + ", ".join(f'"{HOST}:{port}"' for port in self.sentinels) + "]"

    def hand_over(self, shard: Shard) -> None:
        """Unlike `FAILOVER`, this leaves the former primary writable."""
        until(
            "a sentinel begins a failover", lambda: ask(next(iter(self.sentinels)), "SENTINEL", "FAILOVER", shard.name)
        )
        self.replace_primary(shard)

    def replace_primary(self, shard: Shard) -> None:
        def is_named() -> bool:
            named = ask(next(iter(self.sentinels)), "SENTINEL", "GET-MASTER-ADDR-BY-NAME", shard.name)
            return named == [HOST, str(shard.replica.port)]

        until(f"a sentinel names {shard.replica.name}", is_named)
        shard.swap_roles()

    def _is_settled(self, shard: Shard) -> bool:
        views = set()
        for port in self.sentinels:
            words = strings(ask(port, "SENTINEL", "MASTER", shard.name))
            view = dict(zip(words[::2], words[1::2], strict=True))
            if view["flags"] != "master" or view["num-other-sentinels"] != "2" or view["num-slaves"] == "0":
                return False
            views.add(int(view["port"]))
        if views == {shard.replica.port}:
            shard.swap_roles()
        return views == {shard.primary.port} and super()._is_settled(shard)


class Cluster(Replicas):
    is_cluster = True

    def start(self) -> None:
        super().start()
        for index, shard in enumerate(self.shards):
            first, end = (SLOTS * part // len(self.shards) for part in (index, index + 1))
            shard.primary.ask("CLUSTER", "ADDSLOTS", *range(first, end))
        for index, server in enumerate(self.servers):
            server.ask("CLUSTER", "SET-CONFIG-EPOCH", index + 1)
        for index, server in enumerate(self.servers):
            for other in self.servers[:index]:
                server.ask("CLUSTER", "MEET", HOST, other.port)
        for shard in self.shards:
            primary_id = str(shard.primary.ask("CLUSTER", "MYID"))
            until(f"{shard.name} has a replica", partial(shard.replica.ask, "CLUSTER", "REPLICATE", primary_id))

    def start_shard(self, shard: Shard) -> None:
        shard.primary.start()
        shard.replica.start()

    def proxy_setting(self) -> str:
        return "cluster: true"

    def hand_over(self, shard: Shard) -> None:
        shard.replica.ask("CLUSTER", "FAILOVER")
        self.replace_primary(shard)

    def replace_primary(self, shard: Shard) -> None:
        until(f"the cluster promotes {shard.replica.name}", shard.replica.is_primary)
        shard.swap_roles()

    def _is_settled(self, shard: Shard) -> bool:
        if shard.primary.replicates(shard.replica):
            shard.swap_roles()
        if not shard.replica.replicates(shard.primary):
            return False
        # A primary votes only for a node that it knows as a replica.
        primary_id = str(shard.primary.ask("CLUSTER", "MYID"))
        for voter in (other.primary for other in self.shards):
            replicas = strings(voter.ask("CLUSTER", "REPLICAS", primary_id))
            if not replicas or "fail" in replicas[0] or fields(voter.ask("CLUSTER", "INFO"))["cluster_state"] != "ok":
                return False
        return True


TOPOLOGIES = {"replicas": Replicas, "sentinel": Sentinels, "cluster": Cluster}
