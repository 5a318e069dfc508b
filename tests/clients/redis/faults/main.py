"""Audits writes through two proxies while real Redis servers, sentinels, paths and the proxies fail.

The server program is $RINGWAY_REDIS_SERVER, or else `redis-server`. The exit code is 1 after a violation.
In the table, `commands` counts all that clients sent, and the next four columns count pushed tokens.

To read the code, begin with scenario.py. audit.py has the rules, and losses.py says which writes may be lost.
"""

import argparse
import math
import os
import random
import shutil
import signal
import sys
from collections import defaultdict
from types import FrameType

import self_test
from audit import Violation
from history import Outcome
from scenario import Report, run_scenario
from servers import SERVER_PROGRAM, TOPOLOGIES

# The time of a scenario beyond `--seconds`: for its start, its last faults and its audit.
OVERTIME_SECONDS_MAX = 300
EXAMPLES_MAX = 5
COLUMNS = ("scenario", "commands", "acknowledged", "refused", "unknown", "allowed losses", "violations")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", nargs="?", metavar="RINGWAY_PROGRAM")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="default: a random one")
    parser.add_argument("--seconds", type=int, default=90, help="time of faults in each scenario; default: 90")
    parser.add_argument("--only", choices=list(TOPOLOGIES), help="run one scenario")
    parser.add_argument("--timeline", action="store_true", help="print the faults even without a violation")
    parser.add_argument("--self-test", action="store_true", help="only test the audit")
    arguments = parser.parse_args()

    self_test.run()
    if arguments.self_test:
        print("The self-test has passed.")
        return 0
    program = shutil.which(arguments.program or "")
    if not program:
        parser.error("RINGWAY_PROGRAM must name the program to test, such as target/debug/ringway")
    if not shutil.which(SERVER_PROGRAM):
        parser.error(f"{SERVER_PROGRAM} is not found; install Redis, or set RINGWAY_REDIS_SERVER")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
        signal.signal(number, _exit_with_cleanup)

    print(f"seed {arguments.seed}")
    _print_row(*COLUMNS)
    reports = {}
    for name in [arguments.only] if arguments.only else TOPOLOGIES:
        signal.alarm(arguments.seconds + OVERTIME_SECONDS_MAX)
        report = reports[name] = run_scenario(name, os.path.abspath(program), arguments.seed, arguments.seconds)
        outcomes = (report.outcomes[outcome] for outcome in Outcome)
        _print_row(name, report.commands, *outcomes, report.allowed_losses, len(report.violations))
    signal.alarm(0)
    for name, report in reports.items():
        if report.violations or arguments.timeline:
            print(f"\n{name}: --only {name} --seed {arguments.seed} --seconds {arguments.seconds}")
            _print_details(report)
    return int(any(report.violations for report in reports.values()))


def _exit_with_cleanup(number: int, _frame: FrameType | None) -> None:
    sys.exit("A scenario has exceeded its time." if number == signal.SIGALRM else 128 + number)


def _print_row(name: str, *cells: str | int) -> None:
    padded = (f"{cell:>{len(column)}}" for cell, column in zip(cells, COLUMNS[1:], strict=True))
    print(f"{name:<8}", *padded, sep="  ", flush=True)


def _print_details(report: Report) -> None:
    """Prints faults, loss windows and the first violations of each kind in the order of time."""
    events = list(report.timeline)
    # The windows of a shard that end together are shown as one, with the earliest start.
    latest_first = sorted(report.windows, key=lambda window: -window.start)
    for window in {(window.shard, round(window.end, 1)): window for window in latest_first}.values():
        events.append((window.start, f"(loss window of {window.shard}: {window.end - window.start:.2f} s)"))
    by_kind: defaultdict[str, list[Violation]] = defaultdict(list)
    for violation in report.violations:
        by_kind[violation.kind].append(violation)
    for kind, violations in by_kind.items():
        print(f"  {kind}: {len(violations)}")
        events += [(found.time, f"VIOLATION, {kind}: {found.detail}") for found in violations[:EXAMPLES_MAX]]
    for time, text in sorted(events):
        print(f"  {time - report.start:7.2f} s  {text}" if math.isfinite(time) else f"{'':13}{text}")


if __name__ == "__main__":
    sys.exit(main())
