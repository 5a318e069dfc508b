"""The servers that keep the values. Each one is a process of its own, which outlives its companion."""

import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from string import Template

from common import EXAMPLES, Example, Failure, free_address, output_of

# Longest wait for the moves of one change. It only ends a run that hangs.
MOVE_SECONDS_MAX = 1800
MARKER_DIRECTORY = "ringway-marker/"
ACCESS_KEY = "tester"
SECRET_KEY = "secret-of-a-test"


class Store(ABC):
    # The proxy's routes, whose key is the companions' key.
    routes: list[dict[str, object]] = [{"match": {"path": "/{name...}"}, "key": {"path": "name"}}]

    def __init__(self, example: Example, name: str) -> None:
        self.example = example
        self.name = name
        self.address = free_address()
        self.directory = example.directory / name
        self.data = self.directory / "data"
        self.data.mkdir(parents=True)
        self.start()

    @abstractmethod
    def start(self) -> None:
        """Starts the server, and does not wait for it."""

    @abstractmethod
    def companion_options(self) -> list[str]:
        """`--store`, and what belongs to it."""

    @abstractmethod
    def all_paths(self) -> list[str]:
        """Lists the store without ringway. The paths have no first slash."""

    def paths(self) -> list[str]:
        return [path for path in self.all_paths() if not path.startswith(MARKER_DIRECTORY)]

    def wait_until_ready(self) -> None:
        self.example.wait_until(f"{self.name} listens", lambda: listens(self.address))


class Nginx(Store):
    """Has the configuration of examples/webdav."""

    def start(self) -> None:
        places = f"{os.environ['PATH']}:/usr/lib/nginx/modules"
        module = shutil.which("ngx_http_dav_ext_module.so", os.R_OK, places)
        if not module:
            raise Failure("nginx's module dav-ext is missing; `cargo xtask long` installs it")
        template = Template((EXAMPLES / "webdav/nginx.conf").read_text())
        start_nginx(self.example, self.name, self.directory, template.substitute(MODULE=module, ADDRESS=self.address))

    def companion_options(self) -> list[str]:
        return ["--store", "webdav"]

    def all_paths(self) -> list[str]:
        start = len(f"{self.data}/")
        return [f"{directory}/{name}"[start:] for directory, _, names in os.walk(self.data) for name in names]


class OwnStore(Store):
    PROGRAM = (sys.executable, str(EXAMPLES / "own-store/store.py"))

    def start(self) -> None:
        self.example.start(self.name, *self.PROGRAM, "serve", self.data, self.address)

    def companion_options(self) -> list[str]:
        return ["--store", shlex.join([*self.PROGRAM, "list", str(self.data)])]

    def all_paths(self) -> list[str]:
        return [line.removeprefix("./") for line in output_of(*self.PROGRAM, "list", str(self.data)).splitlines()]


class S3Store(Store):
    """Refuses each request without a valid signature."""

    routes = [
        {"match": {"path": "/"}, "key": {"target": True}},
        {"match": {"path": "/{bucket}/**"}, "key": {"path": "bucket"}},
    ]

    def companion_options(self) -> list[str]:
        credentials = self.directory / "credentials"
        credentials.write_text(f"{ACCESS_KEY}:{SECRET_KEY}\n")
        return ["--store", "s3", "--credentials", str(credentials)]

    def all_paths(self) -> list[str]:
        options = ["--recursive", "--files-only", "--fast-list", "--format", "p"]
        return rclone("lsf", *options, s3_remote(self.address)).splitlines()


class Minio(S3Store):
    def start(self) -> None:
        self.example.start(
            self.name,
            *[program("minio"), "server", str(self.data), "--address", self.address],
            *["--certs-dir", str(self.directory / "certificates")],
            MINIO_ROOT_USER=ACCESS_KEY,
            MINIO_ROOT_PASSWORD=SECRET_KEY,
            MINIO_BROWSER="off",
            MINIO_UPDATE="off",
        )


class SeaweedFs(S3Store):
    def start(self) -> None:
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identities = self.directory / "s3.json"
        identity = {"name": ACCESS_KEY, "actions": ["Admin"], "credentials": credentials}
        identities.write_text(json.dumps({"identities": [identity]}))
        others = ["master.port", "volume.port", "filer.port"]
        others += ["master.port.grpc", "volume.port.grpc", "filer.port.grpc", "s3.port.grpc"]
        self.example.start(
            self.name,
            *[program("weed"), "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-dir={self.data}"],
            *["-master.telemetry=false", "-master.volumeSizeLimitMB=2048", "-volume.max=500"],
            *["-s3", f"-s3.config={identities}", f"-s3.port={port_of(self.address)}", "-s3.port.iceberg=0"],
            *[f"-{name}={port_of(free_address())}" for name in others],
            # Each bucket has volumes of its own, and would get seven at a time.
            WEED_MASTER_VOLUME_GROWTH_COPY_1="1",
        )

    def wait_until_ready(self) -> None:
        """A new server may fail the first write of each bucket for some seconds, except that of its first bucket."""
        super().wait_until_ready()
        for bucket in "probe-1", "probe-2":
            remote = s3_remote(self.address) + bucket
            rclone("copy", "--retries", "10", str(self.directory / "s3.json"), remote)
            rclone("purge", remote)


def start_nginx(example: Example, name: str, directory: Path, configuration: str) -> None:
    (directory / "nginx.conf").write_text(configuration)
    example.start(name, program("nginx"), "-p", directory, "-c", "nginx.conf", "-e", "stderr")


def s3_remote(address: str) -> str:
    credentials = f"access_key_id={ACCESS_KEY},secret_access_key={SECRET_KEY}"
    return f":s3,provider=SeaweedFS,{credentials},endpoint='http://{address}':"


def rclone(*arguments: str) -> str:
    command = [program("rclone"), "--config", "", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=MOVE_SECONDS_MAX)
    if result.returncode != 0:
        raise Failure(f"`{shlex.join(command)}` has exit code {result.returncode}:\n{result.stderr[-3000:]}")
    return result.stdout


def program(name: str) -> str:
    """The program that a variable like RINGWAY_RCLONE names, or else the one on the path."""
    found = shutil.which(os.environ.get(f"RINGWAY_{name.upper()}", name))
    if not found:
        raise Failure(f"{name} is not on the PATH; `cargo xtask long` installs it")
    return found


def listens(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port_of(address))) == 0


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])
