"""Shows with small histories that the audit reports each kind of violation, and that loss windows are narrow."""

from dataclasses import replace

from audit import audit
from history import Heartbeat, History, Lists, Outcome, Read, Span, Write
from losses import LossWindow, loss_windows

FIRST = Write("list", "t1", "r1", "proxy", "client", 1, sent=1.0, answered=1.1, outcome=Outcome.ACKNOWLEDGED)
SECOND = replace(FIRST, token="t2", sequence=2, sent=2.0, answered=2.1)
CRASH = LossWindow("r1", "proxy", 0.9, 1.2)


def run() -> None:
    """Raises `AssertionError` on a failure."""
    _test_lists()
    _test_losses()
    _test_scripts()
    _test_windows()


def _test_lists() -> None:
    both = History([FIRST, SECOND])
    _expect_kinds([], both, {"list": ["t1", "t2"]})
    _expect_kinds(["done twice"], both, {"list": ["t1", "t2", "t1"]})
    _expect_kinds(["out of order"], both, {"list": ["t2", "t1"]})
    _expect_kinds(["never sent"], both, {"list": ["t1", "t2", "t3"]})
    _expect_kinds(["out of order"], History([FIRST, replace(SECOND, connection="other")]), {"list": ["t2", "t1"]})
    _expect_kinds(["refused but done"], History([replace(FIRST, outcome=Outcome.REFUSED)]), {"list": ["t1"]})
    _expect_kinds(["stale read"], History([FIRST], [Read("list", [], 3.0, FIRST)]), {"list": ["t1"]})

    unknown = replace(FIRST, outcome=Outcome.UNKNOWN)
    _expect_kinds(["out of order"], History([unknown, SECOND]), {"list": ["t2", "t1"]})
    _expect_kinds([], History([unknown, replace(SECOND, connection="other")]), {"list": ["t2", "t1"]})
    transaction = History([unknown, replace(unknown, key="twin")])
    _expect_kinds([], transaction, {})
    _expect_kinds([], transaction, {"list": ["t1"], "twin": ["t1"]})
    _expect_kinds(["half transaction"], transaction, {"list": ["t1"]})


def _test_losses() -> None:
    _expect_kinds(["lost"], History([FIRST]), {})
    _expect_kinds([], History([FIRST]), {}, CRASH)
    _expect_kinds(["lost"], History([SECOND]), {}, CRASH)
    for elsewhere in (replace(CRASH, shard="r2"), replace(CRASH, proxy="other"), replace(CRASH, start=1.15)):
        _expect_kinds(["lost"], History([FIRST]), {}, elsewhere)
    rollback = replace(CRASH, is_rollback=True)
    _expect_kinds(["lost after WAIT"], History([replace(FIRST, confirmed=1.1)]), {}, CRASH)
    _expect_kinds([], History([replace(FIRST, confirmed=1.1)]), {}, rollback)
    _expect_kinds(["lost after WAIT"], History([replace(FIRST, confirmed=5.0)]), {}, rollback)


def _test_scripts() -> None:
    first, second = (replace(w, outcome=Outcome.REFUSED, error="NOSCRIPT", is_evalsha=True) for w in (FIRST, SECOND))
    flushes = [Span("r1", 0.5, 0.6)]
    _expect_kinds(["script missing"], History([first]), {})
    _expect_kinds([], History([first], script_flushes=flushes), {})
    _expect_kinds(["script missing"], History([first, second], script_flushes=flushes), {})


def _test_windows() -> None:
    """Server `a` is a primary from second 0, and its heartbeats survive until second 2. Server `b` follows at 4."""

    def beats(server: str, seconds: range) -> list[Heartbeat]:
        return [Heartbeat("r1", server, f"{server}{second}", second, second) for second in seconds]

    def expect(expected: list[tuple[float, float]], history: History) -> None:
        history = replace(history, writes=[FIRST], heartbeats=history.heartbeats + beats("b", range(4, 20)))
        surviving = {"a0", "a1", "a2", *(f"b{second}" for second in range(20))}
        _expect(expected, [(window.start, window.end) for window in loss_windows(history, surviving)])

    crashed = History(heartbeats=beats("a", range(3)), kills=[Span("a", 2.5, 2.5)])
    expect([(2, 2.5)], crashed)
    expect([(2, 2.5)], replace(crashed, heartbeats=crashed.heartbeats + beats("a", range(6, 9))))
    deposed = History(heartbeats=beats("a", range(10)))
    expect([(2, 5)], deposed)
    expect([(2, 7)], replace(deposed, named_by_sentinel={"b": [6, 7]}))
    expect([(2, 8)], replace(deposed, freezes=[Span("proxy", 3, 7)]))
    expect([(2, 2.5)], replace(deposed, freezes=[Span("a", 2.5, 8)]))
    demoted = [*beats("a", range(3)), Heartbeat("r1", "a", None, 3, 3)]
    expect([], History(heartbeats=demoted, handovers=[Span("a", 2.5, 4)]))


def _expect_kinds(expected: list[str], history: History, lists: Lists, *windows: LossWindow) -> None:
    _expect(expected, [violation.kind for violation in audit(history, lists, list(windows)).violations])


def _expect(expected: object, actual: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected}, got {actual}")
