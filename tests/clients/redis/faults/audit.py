"""Compares what the clients were told with the lists that the primaries hold at the end. Pure."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from history import History, Lists, Outcome, Write
from losses import LossWindow


@dataclass(frozen=True)
class Violation:
    kind: str
    time: float
    detail: str


@dataclass(frozen=True)
class Verdict:
    violations: list[Violation]
    allowed_losses: int


def audit(history: History, lists: Lists, windows: list[LossWindow]) -> Verdict:
    writes = {(write.key, write.token): write for write in history.writes}
    present = {(key, token) for key, tokens in lists.items() for token in tokens}
    missing = [write for place, write in writes.items() if place not in present]
    lost = [write for write in missing if write.outcome is Outcome.ACKNOWLEDGED]
    forbidden_losses = [violation for write in lost for violation in _check_loss(write, windows)]
    violations = [
        *forbidden_losses,
        *_check_transactions(history, missing, {token for _, token in present}),
        *_check_scripts(history),
        *_check_reads(history, present),
    ]
    # A later loss can erase the evidence from the final lists, so the lists that clients have read count too.
    for key, tokens in [*lists.items(), *((read.key, read.tokens) for read in history.reads)]:
        violations += _check_list(key, tokens, writes)
    return Verdict(sorted(dict.fromkeys(violations), key=lambda found: found.time), len(lost) - len(forbidden_losses))


def _check_loss(write: Write, windows: list[LossWindow]) -> Iterator[Violation]:
    covering = [window for window in windows if window.covers(write)]
    if not covering:
        seconds = write.answered - write.sent
        yield _violation("lost", write, f"is in no loss window, and was acknowledged after {seconds:.2f} s")
    elif write.confirmed is not None:
        confirmed = write.confirmed
        if not any(window.is_rollback and confirmed <= window.end for window in covering):
            yield _violation("lost after WAIT", write, f"was confirmed {confirmed - write.sent:.2f} s later")


def _check_transactions(history: History, missing: list[Write], present_tokens: set[str]) -> Iterator[Violation]:
    for write in missing:
        if write.token not in present_tokens:
            continue
        # Redis runs the rest of a transaction in which a script is unknown.
        if write.outcome is Outcome.ACKNOWLEDGED or not _follows_script_flush(history, write):
            yield _violation("half transaction", write, f"is only in the other list; {write.error or 'no error'}")


def _check_scripts(history: History) -> Iterator[Violation]:
    for write in history.writes:
        if write.error.startswith("NOSCRIPT") and not _follows_script_flush(history, write):
            yield _violation("script missing", write, "got NOSCRIPT for a script that the connection had loaded")


def _follows_script_flush(history: History, write: Write) -> bool:
    """The proxy learns of a flush at a server from the next `EVALSHA` there. Later ones must work."""
    if not write.is_evalsha:
        return False
    earlier = (
        other.sent
        for other in history.writes
        if other.is_evalsha
        and (other.connection, other.shard) == (write.connection, write.shard)
        and other.answered < write.sent
        and (other.outcome is Outcome.ACKNOWLEDGED or other.error.startswith("NOSCRIPT"))
    )
    noticed = max(earlier, default=-math.inf)
    flushes = (flush for flush in history.script_flushes if flush.subject == write.shard)
    return any(noticed <= flush.end and flush.start <= write.answered for flush in flushes)


def _check_reads(history: History, present: set[tuple[str, str]]) -> Iterator[Violation]:
    for read in history.reads:
        write = read.last_write
        if write is None or write.token in read.tokens or (write.key, write.token) not in present:
            continue
        rollbacks = (span for span in history.rollbacks if span.subject == write.shard)
        if not any(write.sent <= span.end <= read.answered for span in rollbacks):
            yield _violation("stale read", write, "is missing in a later read of the same connection")


def _check_list(key: str, tokens: list[str], writes: dict[tuple[str, str], Write]) -> Iterator[Violation]:
    sequences: defaultdict[str, int] = defaultdict(int)
    last_sent = -math.inf
    for token, count in Counter(tokens).items():
        write = writes.get((key, token))
        if write is None:
            yield Violation("never sent", math.inf, f"{token} is in {key}")
            continue
        if count > 1:
            yield _violation("done twice", write, "is in the list more than once")
        if write.outcome is Outcome.REFUSED:
            yield _violation("refused but done", write, f"got {write.error}")
        if write.sequence < sequences[write.connection]:
            yield _violation("out of order", write, "stands behind a later token of its connection")
        elif write.outcome is Outcome.ACKNOWLEDGED and write.answered < last_sent:
            yield _violation("out of order", write, "stands behind a token that was sent after its acknowledgement")
        sequences[write.connection] = max(sequences[write.connection], write.sequence)
        last_sent = max(last_sent, write.sent)


def _violation(kind: str, write: Write, detail: str) -> Violation:
    return Violation(kind, write.sent, f"{write.token} for {write.key} ({write.shard}, {write.proxy}) {detail}")
