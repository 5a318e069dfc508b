"""What a run records. All times are seconds of the monotonic clock. A shard is a primary with its replica."""

import enum
import math
from dataclasses import dataclass, field

Lists = dict[str, list[str]]


class Outcome(enum.Enum):
    ACKNOWLEDGED = enum.auto()
    REFUSED = enum.auto()
    UNKNOWN = enum.auto()


@dataclass
class Write:
    """One `RPUSH`. The two writes of a transaction share their token; all other tokens are unique."""

    key: str
    token: str
    shard: str
    proxy: str
    connection: str
    # Rises with each token of the connection.
    sequence: int
    sent: float
    answered: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    error: str = ""
    is_evalsha: bool = False
    # When the client sent the first `WAIT` that confirmed this write.
    confirmed: float | None = None


@dataclass(frozen=True)
class Read:
    """The end of a list, and the last acknowledged write of the same connection to that list."""

    key: str
    tokens: list[str]
    answered: float
    last_write: Write | None


@dataclass(frozen=True)
class Heartbeat:
    """A write sent directly to a server. `token` is `None` if the server answered as a replica."""

    shard: str
    server: str
    token: str | None
    sent: float
    answered: float


@dataclass(frozen=True)
class Span:
    subject: str
    start: float
    end: float


@dataclass
class History:
    """Several threads append to these lists. The audit reads them after all threads have ended."""

    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    heartbeats: list[Heartbeat] = field(default_factory=list)
    # Times at which a sentinel named each server as a primary. `None` without sentinels.
    named_by_sentinel: dict[str, list[float]] | None = None
    # Of servers and proxies: from `SIGKILL` to the end of the process.
    kills: list[Span] = field(default_factory=list)
    # Of servers and proxies: from `SIGSTOP` to `SIGCONT`.
    freezes: list[Span] = field(default_factory=list)
    # Of servers: a `FAILOVER` or `CLUSTER FAILOVER` away from this primary.
    handovers: list[Span] = field(default_factory=list)
    # Of shards: from a snapshot to the end of the servers that are then restored from it.
    rollbacks: list[Span] = field(default_factory=list)
    # Of shards: a `SCRIPT FLUSH` at the primary.
    script_flushes: list[Span] = field(default_factory=list)
