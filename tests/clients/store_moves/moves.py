"""`cargo xtask long store-moves [KIND] [PASS]`: real stores go from three to five to four, under load.

KIND is webdav, s3 or command. PASS is planned, or crashes, which kills companions in each step. Without a KIND, the
kinds run side by side. Without a PASS, one pass follows the other.
"""

import random
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event

from clients import S3, Client, Connection, Http
from common import Example, Failure, expect, say
from pool import Load, Pool, processes
from stores import Nginx, OwnStore, SeaweedFs, Store, rclone, s3_remote

KINDS: dict[str, type[Store]] = {"webdav": Nginx, "s3": SeaweedFs, "command": OwnStore}
PASSES = ["planned", "crashes"]
CLIENT_COUNT = 4
# With S3, each directory is a bucket.
DIRECTORIES_PER_CLIENT = 10
COLD_PATHS_PER_DIRECTORY = 25
HOT_NAMES = ["plain", "with space", "100%25 + 1%", "größe/値/значение", "/".join(["long" * 60] * 4) + "/" + "x" * 24]
LARGE_PATH = "large/value"
LARGE_MEGABYTES = 1_000
AUDIT_DIRECTORY = "audit/"
AUDIT_KEYS = 1_000
AUDIT_OPTIONS = ["--audit", "--preload", "--rate", "200", "--delete-ratio", "0.1", "--duration", "1h"]
# How long a killed companion stays away.
DOWN_SECONDS = 2


class Scenario:
    def __init__(self, example: Example, kind: str, pass_name: str) -> None:
        self.began = time.monotonic()
        self.example = example
        self.kind = kind
        self.title = f"{kind}, {pass_name}"
        self.has_crashes = pass_name == "crashes"
        # The servers of the later stores start now, because SeaweedFS needs some seconds.
        self.stores = [KINDS[kind](example, f"blob-{number}") for number in range(1, 6)]
        with ThreadPoolExecutor(len(self.stores)) as threads:
            list(threads.map(KINDS[kind].wait_until_ready, self.stores))
        # A crash already costs a minute, so only the planned pass waits for the default time of deletions.
        self.pool = Pool(example, self.stores[:3], 2, ["--delete-after", "2s"] if self.has_crashes else [])
        self.clients = [self.new_client(number) for number in range(CLIENT_COUNT)]
        # The local copy of what the pool has acknowledged.
        self.copy = example.directory / "copy"
        self.runs: list[Future[None]] = []

    def run(self) -> None:
        done = Event()
        with ThreadPoolExecutor(CLIENT_COUNT) as threads:
            list(threads.map(Client.write_all, self.clients))
            self.write_large_value()
            self.tell(f"3 stores have {self.counts()} values")
            audit = self.start_audit()
            self.runs = [threads.submit(client.run, done) for client in self.clients]
            try:
                self.grow()
                self.shrink()
            finally:
                done.set()
        self.check_clients()
        if audit:
            self.check_audit(audit)
        present = self.write_copy()
        self.check_with_rclone(present)
        self.check_places(present)

    def grow(self) -> None:
        for store in self.stores[3:]:
            self.pool.join(store)
        if self.has_crashes:
            self.crash_in_move(source="blob-1", target="blob-4")
        self.pool.settle()
        self.tell(f"5 stores have {self.counts()} values")
        for store in self.stores[3:]:
            expect(f"{store.name} has values", bool(store.paths()), True)

    def shrink(self) -> None:
        """Drains the store of the large value, so that this value moves at least once."""
        (leaving,) = [store for store in self.stores if LARGE_PATH in store.paths()]
        self.pool.start_command("drain", leaving.name, "--wait")
        if self.has_crashes:
            target = next(store for store in self.stores if store is not leaving)
            self.crash_in_move(source=leaving.name, target=target.name)
        self.pool.finish_command("drain")
        expect(f"the values of {leaving.name} after `drain --wait`", leaving.paths(), [])
        self.pool.switch_off(leaving.name)
        self.pool.settle()
        self.tell(f"{leaving.name} is empty and switched off; 4 stores have {self.counts()} values")

    def crash_in_move(self, source: str, target: str) -> None:
        """Kills two companions once the source has copied values. The other companions' moves go on."""
        copied = self.pool.progress(source, "values_copied")
        self.pool.wait_until(f"{source} copies", lambda: self.pool.progress(source, "values_copied") > copied)
        for name in source, target:
            self.pool.kill_companion(name)
        time.sleep(DOWN_SECONDS)
        view = self.pool.view()
        expect("the pool was settled before the crash", view["is_settled"], False)
        to_move = self.pool.progress(source, "partitions_to_move")
        to_clean = self.pool.progress(source, "partitions_to_clean")
        self.tell(f"kill -9 of {source} ({to_move} partitions to move, {to_clean} to clean) and of {target}")
        for name in source, target:
            self.pool.restart_companion(name)

    def new_client(self, number: int) -> Client:
        directories = [f"dir-{number}-{index}" for index in range(DIRECTORIES_PER_CLIENT)]
        connections = [self.connect(url) for url in self.pool.urls]
        create_buckets(connections[0], directories)
        hot_paths = [f"{directory}/{name}" for directory in directories for name in HOT_NAMES]
        cold_names = [f"cold-{index}" for index in range(COLD_PATHS_PER_DIRECTORY)]
        cold_paths = [f"{directory}/{name}" for directory in directories for name in cold_names]
        return Client(connections, hot_paths, cold_paths)

    def connect(self, url: str) -> Connection:
        return S3(url) if self.kind == "s3" else Http(url)

    def write_large_value(self) -> None:
        file = self.copy / LARGE_PATH
        file.parent.mkdir(parents=True)
        dice = random.Random(1)
        with file.open("wb") as content:
            for _ in range(LARGE_MEGABYTES):
                content.write(dice.randbytes(1_000_000))
        connection = self.connect(self.pool.urls[0])
        create_buckets(connection, [file.parent.name])
        with file.open("rb") as content:
            connection.put(LARGE_PATH, content, file.stat().st_size)

    def start_audit(self) -> Load | None:
        """`ringway load` cannot sign requests."""
        if self.kind == "s3":
            return None
        targets = [f"{url}/{AUDIT_DIRECTORY}{{key}}" for url in self.pool.urls]
        audit = Load(self.example, targets, *AUDIT_OPTIONS, "--keys", str(AUDIT_KEYS))

        def has_preloaded() -> bool:
            # The audit deletes values, too. Each founder gets a third of its keys.
            return sum(path.startswith(AUDIT_DIRECTORY) for path in self.stores[0].paths()) > AUDIT_KEYS / 5

        self.pool.wait_until("the audit has written its keys", has_preloaded)
        return audit

    def check_clients(self) -> None:
        for run in self.runs:
            run.result()
        counts = sum((client.counts for client in self.clients), Counter[str]())
        connections = [connection for client in self.clients for connection in client.connections]
        counts["multipart uploads"] = sum(it.multipart_count for it in connections if isinstance(it, S3))
        failures = [failure for client in self.clients for failure in client.failures]
        summary = ", ".join(f"{count} {name}" for name, count in counts.items() if count)
        self.tell(f"clients: {summary}; {len(failures)} failed, no read was wrong")
        if not self.has_crashes:
            expect("failed requests", failures, [])

    def check_audit(self, audit: Load) -> None:
        result = audit.interrupt()
        figures = ", ".join(f"{result[name]} {name}" for name in ["requests", "errors", "lost", "stale", "phantom"])
        self.tell(f"audit: {figures}; the longest request took {result['latency_ms']['max']:.0f} ms")
        expect("the failures of the audit", result["failures"], [])
        if not self.has_crashes:
            errors = {name: phase["errors"] for name, phase in result["by_phase"].items() if phase["errors"]}
            expect(f"failed requests of the audit {result['errors_by_kind']}", errors, {})

    def write_copy(self) -> list[str]:
        """Returns the paths that have a value. A last read decides the outcome of each failed write."""
        present = [LARGE_PATH]
        for client in self.clients:
            client.read_all()
            for path, history in client.histories.items():
                if history.current:
                    (self.copy / path).parent.mkdir(parents=True, exist_ok=True)
                    (self.copy / path).write_bytes(history.current.content())
                    present.append(path)
        return present

    def check_with_rclone(self, present: list[str]) -> None:
        """A listing above the key gets 501. So rclone gets a list of all paths, with the deleted ones."""
        url = self.pool.urls[1]
        remotes = {
            "webdav": f":webdav,pacer_min_sleep=0,url='{url}':",
            "s3": s3_remote(url.removeprefix("http://")),
            "command": f":http,url='{url}':",
        }
        paths = self.example.directory / "paths"
        written = [path for client in self.clients for path in client.histories]
        paths.write_text("".join(f"{path}\n" for path in [LARGE_PATH, *written]))
        options = ["--download", "--files-from-raw", str(paths), "--no-traverse", "--combined", "-"]
        options += ["--retries", "1", "--low-level-retries", "1"]
        verdicts = rclone("check", *options, str(self.copy), remotes[self.kind]).splitlines()
        expect("rclone's verdicts", Counter(line[0] for line in verdicts), Counter({"=": len(present)}))
        self.tell(f"rclone finds all {len(present)} objects equal, with the one of 1 GB")

    def check_places(self, present: list[str]) -> None:
        stored = Counter(path for store in self.pool.stores.values() for path in store.paths())
        expect("values at several stores", [path for path, count in stored.items() if count > 1], [])
        of_clients = {path for path in stored if not path.startswith(AUDIT_DIRECTORY)}
        expect("values that are missing, or should be deleted", of_clients ^ set(present), set())
        connection = self.connect(self.pool.urls[0])
        if isinstance(connection, S3):
            listed = {path for bucket in self.copy.iterdir() for path in connection.paths(bucket.name)}
            expect("values that the proxy's listings lack, or have too many", listed ^ set(present), set())
        self.tell(f"each of {len(stored)} values is at exactly one store")

    def counts(self) -> str:
        return " + ".join(str(len(store.paths())) for store in self.pool.stores.values())

    def tell(self, text: str) -> None:
        say(f"{self.title}, {time.monotonic() - self.began:.0f} s: {text}")


def create_buckets(connection: Connection, names: list[str]) -> None:
    if isinstance(connection, S3):
        for name in names:
            connection.client.create_bucket(Bucket=name)


def main(words: list[str]) -> None:
    if not set(words) <= {*KINDS, *PASSES}:
        sys.exit(__doc__)
    kinds = [kind for kind in KINDS if kind in words] or list(KINDS)
    passes = [name for name in PASSES if name in words] or PASSES
    if len(kinds) == len(passes) == 1:
        with processes(f"{kinds[0]}-{passes[0]}") as example:
            Scenario(example, kinds[0], passes[0]).run()
        return
    failed = []
    for name in passes:
        runs = {kind: subprocess.Popen([sys.executable, "-B", __file__, kind, name]) for kind in kinds}
        failed += [f"{kind} {name}" for kind, run in runs.items() if run.wait() != 0]
    expect("the failed scenarios", failed, [])
    say("All results are as expected.")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except Failure as failure:
        sys.exit(f"error: {failure}")
