"""Programs that start further processes."""

import contextlib
import os
import signal
import subprocess


class ProcessGroup:
    """A program with all its descendants. Its output is appended to `log`, and it runs in the directory of `log`."""

    def __init__(self, command, log, environment=None, has_pipes=False):
        with log.open("ab") as output:
            self.leader = subprocess.Popen(
                command,
                cwd=log.parent,
                env=environment,
                stdin=subprocess.PIPE if has_pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if has_pipes else output,
                stderr=output,
                text=True,
                start_new_session=True,
            )

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.leader.pid, signal.SIGKILL)
        self.leader.wait()
