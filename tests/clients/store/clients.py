"""ccache and zarr use the manual's cluster while its nodes change. Run it by `cargo xtask long store-clients`."""

import hashlib
import json
import re
import shutil
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import numpy
import zarr
from obstore.store import HTTPStore
from zarr.storage import ObjectStore

from common import REPOSITORY, TIMEOUT_SECONDS, Example, expect, get, main, output_of, say

# The proxy of docs/operations/start.md.
STORE = "http://127.0.0.1:8080/kv"
ADMIN = "http://127.0.0.1:8081"
ADMIN_OF_N4 = "http://127.0.1.4:8081"
CHUNK_BYTES = 1_000_000
CHUNKS = 100
# The clients rest between rounds, so that a small machine has CPU time for the nodes.
PAUSE_SECONDS = 2
SETTLE_SECONDS = 900
# The files of mimalloc that are compiled on their own.
C_FILES = "alloc alloc-aligned alloc-posix arena bitmap heap init libc options os page random segment stats prim/prim"


class Cluster:
    """The cluster of docs/operations/start.md, whose files are written by the commands on that page."""

    def __init__(self, example: Example) -> None:
        self.example = example
        manual = (REPOSITORY / "docs/operations/start.md").read_text()
        write_files = manual.split("```sh\n")[1].split("```")[0]
        add_n4 = "sed -e /bootstrap/d -e s/n3/n4/ -e s/127.0.1.3:/127.0.1.4:/ n3.yaml > n4.yaml"
        output_of("env", "-C", str(example.directory), "sh", "-ec", write_files + add_n4)
        for node in "n1", "n2", "n3":
            example.start(node, example.ringway, "kv", f"{node}.yaml")
        example.start_ringway("proxy", "proxy", "proxy.yaml")
        self.settle()

    def start(self, node: str) -> None:
        (self.example.directory / f"{node}.json").unlink(missing_ok=True)
        self.example.start_ringway(node, "kv", f"{node}.yaml")
        self.settle()

    def stop(self, node: str, how: signal.Signals) -> None:
        self.example.processes[node].send_signal(how)
        self.example.processes[node].wait(TIMEOUT_SECONDS)

    def settle(self) -> None:
        began = time.monotonic()
        options = ["--wait", "--timeout", f"{SETTLE_SECONDS}s", "--admin", ADMIN]
        self.example.start("status", self.example.ringway, "status", *options)
        expect("the exit code of `status --wait`", self.example.processes["status"].wait(), 0)
        del self.example.processes["status"]
        say(f"  the cluster is whole after {time.monotonic() - began:.0f} s")

    def change(self) -> None:
        time.sleep(10)  # So that the join has values to move.
        say("n4 joins")
        self.start("n4")
        # The cluster is also whole before the first move.
        self.example.wait_until("n4 is a primary", lambda: total("owner_led", ADMIN_OF_N4) > 0)
        self.settle()
        say(f"  n4 is the primary of {total('owner_led', ADMIN_OF_N4)} partitions")
        say("n2 is killed, and returns after 15 s")
        self.stop("n2", signal.SIGKILL)
        time.sleep(15)
        self.start("n2")
        for node in "n1", "n2", "n3", "n4":
            say(f"{node} restarts")
            self.stop(node, signal.SIGTERM)
            self.start(node)


class Compiler:
    """Builds mimalloc with ccache. Each round has its own keys, and each build an empty local cache."""

    def __init__(self, directory: Path) -> None:
        host = output_of("rustc", "--print", "host-tuple")
        metadata = json.loads(output_of("cargo", "metadata", "--locked", "--filter-platform", host))
        manifest = next(it["manifest_path"] for it in metadata["packages"] if it["name"] == "libmimalloc-sys")
        self.project = Path(manifest).parent / "c_src/mimalloc/v2"
        self.directory = directory
        self.digests: dict[int, str] = {}

    def write(self, number: int) -> None:
        self.digests[number] = self.build(number, expected_hits=0)

    def check(self, number: int) -> None:
        expect("the digest of the object files", self.build(number, len(C_FILES.split())), self.digests[number])

    def build(self, number: int, expected_hits: int) -> str:
        cache = self.directory / "ccache"
        output = self.directory / "object.o"
        storage = f"CCACHE_REMOTE_STORAGE={STORE}/ccache/{number}"
        # options.c uses `__TIME__`, and would never be a hit.
        ccache = ["env", f"CCACHE_DIR={cache}", storage, "CCACHE_SLOPPINESS=time_macros", "ccache"]
        digest = hashlib.sha256()
        for name in C_FILES.split():
            source = f"{self.project}/src/{name}.c"
            output_of(*ccache, "cc", "-g3", f"-I{self.project}/include", "-c", source, "-o", str(output))
            digest.update(output.read_bytes())
        lines = output_of(*ccache, "--print-stats").splitlines()
        counts = {name: int(count) for name, count in map(str.split, lines)}
        shutil.rmtree(cache)
        expect("the errors of ccache", counts["remote_storage_error"], 0)
        expect("the timeouts of ccache", counts["remote_storage_timeout"], 0)
        expect("the hits of ccache", counts["direct_cache_hit"] + counts["preprocessed_cache_hit"], expected_hits)
        return digest.hexdigest()


class Array:
    """Replaces a zarr array with random bytes in each round. The client repeats no request."""

    def __init__(self) -> None:
        http = HTTPStore(f"{STORE}/zarr", client_options={"allow_http": True}, retry_config={"max_retries": 0})
        self.store = ObjectStore(http)
        zarr.create_array(self.store, shape=(CHUNKS, CHUNK_BYTES), chunks=(1, CHUNK_BYTES), dtype="uint8")

    def write(self, number: int) -> None:
        zarr.open_array(self.store)[:] = numpy.frombuffer(self.content(number), "uint8").reshape(CHUNKS, CHUNK_BYTES)

    def check(self, number: int) -> None:
        found = numpy.asarray(zarr.open_array(self.store)[:]).tobytes()
        expect("the array is equal", found == self.content(number), True)

    @staticmethod
    def content(number: int) -> bytes:
        return numpy.random.default_rng(number).bytes(CHUNKS * CHUNK_BYTES)


def repeat(write: Callable[[int], None], check: Callable[[int], None], done: Event) -> int:
    """Writes and checks until `done`, and returns the number of rounds."""
    rounds = 0
    try:
        while not done.is_set():
            write(rounds)
            check(rounds)
            rounds += 1
            done.wait(PAUSE_SECONDS)
    except Exception as error:
        say(f"  a client has failed in round {rounds}: {error}")
        raise
    return rounds


def total(series: str, admin: str = ADMIN) -> int:
    """The sum of a process's metrics that match a pattern."""
    _, metrics = get(f"{admin}/metrics")
    return sum(map(int, re.findall(rf"^ringway_{series}.* (\d+)$", metrics, re.MULTILINE)))


def steps(example: Example) -> str:
    compiler = Compiler(example.directory)
    say("Three nodes and a proxy start")
    cluster = Cluster(example)
    array = Array()
    done = Event()
    with ThreadPoolExecutor() as threads:
        builds = threads.submit(repeat, compiler.write, compiler.check, done)
        arrays = threads.submit(repeat, array.write, array.check, done)
        try:
            cluster.change()
        finally:
            done.set()
    failed = total('requests_total.*status="5xx"') + total("requests_(?:abandoned|incomplete)_total")
    say(f"proxy: {total('requests_total')} requests, {total('retries_total')} retries, {failed} failed")
    for number in range(builds.result()):
        compiler.check(number)
    say(f"ccache: {builds.result()} rounds of {len(C_FILES.split())} files; every further build had only hits")
    array.check(arrays.result() - 1)
    say(f"zarr: {arrays.result()} rounds of {CHUNKS} chunks; every array was equal")
    expect("failed requests", failed, 0)
    return f"  {example.ringway} status"


main(steps, needs={"ccache": "ccache", "cc": "gcc"})
