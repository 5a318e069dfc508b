"""What the Python applications share."""

import contextlib
import os
import subprocess
import sys

URL = os.environ["REDIS_URL"]
RUN_ID = os.environ["RUN_ID"]
# Longest wait for a result, in seconds.
TIMEOUT = 60


def expect(actual, expected):
    assert actual == expected, f"expected {expected!r}, got {actual!r}"


@contextlib.contextmanager
def worker(module, *arguments):
    """Runs `python -m module` beside the block. After the block, the worker must shut down without an error."""
    process = subprocess.Popen([sys.executable, "-u", "-m", module, *arguments])
    try:
        yield
    finally:
        process.terminate()
    expect(process.wait(TIMEOUT), 0)
