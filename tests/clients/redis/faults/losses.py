"""Computes from heartbeats which acknowledged writes may be lost. Pure.

Replication keeps the order of writes. So a heartbeat that is present at the end proves that all earlier writes of its
primary were replicated. A loss window begins at the last such heartbeat of a primary. The window ends when that
primary is killed or demoted, and at the latest `LEARNING_SECONDS` after the proxy could have learnt of a successor.
A planned handover opens no window, and neither does a fault of a proxy or a path.
"""

import math
from dataclasses import dataclass

from history import Heartbeat, History, Span, Write

LEARNING_SECONDS = 1.0


@dataclass(frozen=True)
class LossWindow:
    shard: str
    proxy: str
    start: float
    end: float
    # A rollback replaces the replica's data too, and so takes writes that `WAIT` has confirmed before.
    is_rollback: bool = False

    def covers(self, write: Write) -> bool:
        """The server executed the write at an unknown time between `sent` and `answered`."""
        is_same_path = (write.shard, write.proxy) == (self.shard, self.proxy)
        return is_same_path and write.sent <= self.end and write.answered >= self.start


@dataclass
class Term:
    """The time in which one process was a primary without interruption."""

    shard: str
    server: str
    heartbeats: list[Heartbeat]
    end: float


def loss_windows(history: History, surviving_heartbeats: set[str]) -> list[LossWindow]:
    proxies = sorted({write.proxy for write in history.writes})
    windows = [
        LossWindow(span.subject, proxy, span.start, span.end, is_rollback=True)
        for span in history.rollbacks
        for proxy in proxies
    ]
    terms = _terms(history)
    for term in terms:
        survivors = [beat for beat in term.heartbeats if beat.token in surviving_heartbeats]
        is_complete = len(survivors) == len(term.heartbeats)
        if is_complete and (term.end == math.inf or _span_at(history.handovers, term.server, term.end)):
            continue
        start = (survivors[-1] if survivors else term.heartbeats[0]).sent
        successors = [
            other
            for other in terms
            if other.shard == term.shard and other.server != term.server and other.heartbeats[-1].sent > start
        ]
        announced = min((_announced(history, other) for other in successors), default=math.inf)
        for proxy in proxies:
            end = min(term.end, _deadline(history, proxy, announced))
            # A frozen server acknowledges nothing, so a write sent during the freeze is acknowledged too late.
            if freeze := _span_at(history.freezes, term.server, end):
                end = freeze.start
            if start <= end < math.inf:
                windows.append(LossWindow(term.shard, proxy, start, end))
    return windows


def _terms(history: History) -> list[Term]:
    terms: list[Term] = []
    latest: dict[str, Term] = {}
    for beat in sorted(history.heartbeats, key=lambda beat: beat.sent):
        term = latest.get(beat.server)
        if term and beat.sent < term.end:
            if beat.token:
                term.heartbeats.append(beat)
            else:
                term.end = min(term.end, beat.answered)
        elif beat.token:
            kills = [kill.end for kill in history.kills if kill.subject == beat.server and kill.end > beat.sent]
            latest[beat.server] = Term(beat.shard, beat.server, [beat], min(kills, default=math.inf))
            terms.append(latest[beat.server])
    return terms


def _announced(history: History, term: Term) -> float:
    """When the primary first took a write and, with sentinels, was also named by one."""
    first = term.heartbeats[0].answered
    if history.named_by_sentinel is None:
        return first
    times = history.named_by_sentinel.get(term.server, [])
    return min((time for time in times if first <= time <= term.end), default=math.inf)


def _deadline(history: History, proxy: str, announced: float) -> float:
    """A frozen proxy learns nothing, so its time begins anew when it continues."""
    deadline = announced + LEARNING_SECONDS
    for freeze in history.freezes:
        if freeze.subject == proxy and freeze.start < deadline and freeze.end > announced:
            deadline = freeze.end + LEARNING_SECONDS
    return deadline


def _span_at(spans: list[Span], subject: str, time: float) -> Span | None:
    return next((span for span in spans if span.subject == subject and span.start <= time <= span.end), None)
