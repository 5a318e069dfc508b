"""Runs the libraries of thirteen applications, with their default settings, against a Redis address.

    applications.py DIR HOST:PORT DATABASE [NAME...]

DIR/python holds the packages of requirements.txt, DIR/python-arq those of requirements-arq.txt, and DIR/node those of
package.json. Laravel and Sidekiq come from Debian: php-cli, php-laravel-framework, php-redis and ruby-sidekiq.

Prints a line for each application, and exits with 1 unless all work. The output of a failed application goes to
standard error. The applications leave keys behind, and a failed one may leave jobs: use servers made for the test.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

# Seconds for one program. Slowness alone must not fail a test.
TIMEOUT = 120
OUTPUT_LINES_MAX = 40
PROGRAMS = Path(__file__).resolve().parent / "applications"
# A Python file must not have the name of the library that it imports.
APPLICATIONS = {
    "django": ["django_cache.py"],
    "laravel": ["laravel.php"],
    "sidekiq": ["sidekiq_jobs.rb"],
    "celery": ["celery_tasks.py"],
    "rq": ["rq_jobs.py"],
    "bullmq": ["bullmq.js"],
    "connect-redis": ["connect_redis.js"],
    "rate-limiters": ["rate_limiter_flexible.js", "rate_limits.py"],
    "redlock": ["redlock.js"],
    "huey": ["huey_tasks.py"],
    "dramatiq": ["dramatiq_actors.py"],
    "channels": ["django_channels.py"],
    "arq": ["arq_jobs.py"],
}


def main():
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    directory, address, database, *names = sys.argv[1:]
    names = names or list(APPLICATIONS)
    for name in names:
        if name not in APPLICATIONS:
            sys.exit(f"unknown application {name}; choose from: {', '.join(APPLICATIONS)}")
    # An exception, unlike the default action, lets `run` end the program's processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    packages = Path(directory).resolve()
    settings = {
        "REDIS_URL": f"redis://{address}/{database}",
        # Part of the keys, so that a run does not read the keys of an earlier run.
        "RUN_ID": uuid.uuid4().hex[:8],
    }
    working = 0
    for name in names:
        environment = library_environment(name, packages, PROGRAMS) | settings
        cause = next(filter(None, (run(PROGRAMS / file, environment) for file in APPLICATIONS[name])), None)
        print(f"FAILED {name}: {cause}" if cause else f"ok {name}", flush=True)
        working += not cause
    print(f"{working} of {len(names)} work")
    sys.exit(working != len(names))


def library_environment(name, packages, programs):
    """The environment in which an application finds its library, and the modules in the directory `programs`."""
    python_packages = packages / ("python-arq" if name == "arq" else "python")
    return os.environ | {
        "PYTHONPATH": f"{python_packages}{os.pathsep}{programs}",
        "NODE_PATH": str(packages / "node" / "node_modules"),
    }


def run(program, environment):
    """Returns the cause of the failure, or None. Ends the program's process group, which includes its workers."""
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryFile("w+", errors="replace") as output:
        try:
            process = subprocess.Popen(
                command(program),
                cwd=scratch,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        except FileNotFoundError as error:
            return f"{error.filename} is not installed"
        try:
            if process.wait(TIMEOUT) == 0:
                return None
            ending = f"exit code {process.returncode}"
        except subprocess.TimeoutExpired:
            ending = f"not finished after {TIMEOUT} s"
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        output.seek(0)
        lines = output.read().splitlines()
    for line in lines[-OUTPUT_LINES_MAX:]:
        print(f"  {program.name}: {line}", file=sys.stderr)
    # The first error is the cause: after a worker's error, the client only reports a missing result.
    errors = (line.strip() for line in lines if re.search(r"(Error|Exception|Timeout)( \[\w+\])?(: |\)$|$)", line))
    return f"{next(errors, 'no error message')[:300]} ({ending})"


def command(program):
    if program.suffix == ".py":
        # Task queues name a task after its module, so the module must not be `__main__`.
        return [sys.executable, "-u", "-c", f"import {program.stem}; {program.stem}.main()"]
    return [{".js": "node", ".php": "php", ".rb": "ruby"}[program.suffix], program]


if __name__ == "__main__":
    main()
