"""Clients that know what each read must return. None of them repeats a request."""

import contextlib
import http.client
import io
import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from threading import Event
from typing import IO
from urllib.parse import quote

import boto3  # type: ignore
from botocore.config import Config  # type: ignore
from botocore.exceptions import BotoCoreError, ClientError  # type: ignore

from common import TIMEOUT_SECONDS, Failure
from stores import ACCESS_KEY, SECRET_KEY

# The smallest part that the S3 API allows.
PART_BYTES_MIN = 5 << 20
PART_BYTES_OF_LARGE_VALUE = 64 << 20
SMALL_BYTES_MAX = 8_000
PAUSE_SECONDS = 0.04
# The share of writes that are longer than one part.
LONG_SHARE = 0.01


class RequestFailed(Failure):
    """A request has got an error, or no response. A write may still take effect."""


class Connection(ABC):
    """Leads to one proxy. Paths have no first slash."""

    @abstractmethod
    def get(self, path: str) -> bytes | None: ...

    @abstractmethod
    def put(self, path: str, body: IO[bytes], length: int) -> None: ...

    @abstractmethod
    def delete(self, path: str) -> None: ...


class Http(Connection):
    def __init__(self, url: str) -> None:
        self.address = url.removeprefix("http://")

    def get(self, path: str) -> bytes | None:
        status, body = self.send("GET", path, (200, 404))
        return body if status == 200 else None

    def put(self, path: str, body: IO[bytes], length: int) -> None:
        self.send("PUT", path, (200, 201, 204), body, length)

    def delete(self, path: str) -> None:
        self.send("DELETE", path, (200, 204, 404))

    def send(
        self, method: str, path: str, statuses: tuple[int, ...], body: IO[bytes] | None = None, length: int = 0
    ) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS, blocksize=1 << 20)
        try:
            connection.request(method, quote(f"/{path}"), body, {"Content-Length": str(length)} if body else {})
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise RequestFailed(f"{method} {path}: {error!r}") from error
        finally:
            connection.close()
        if response.status not in statuses:
            raise RequestFailed(f"{method} {path}: {response.status} {content[:300]!r}")
        return response.status, content


class S3(Connection):
    """A path begins with its bucket. A value that is longer than one part is a multipart upload."""

    def __init__(self, url: str) -> None:
        self.client = boto3.session.Session(ACCESS_KEY, SECRET_KEY, region_name="us-east-1").client(
            "s3",
            endpoint_url=url,
            config=Config(
                retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, read_timeout=TIMEOUT_SECONDS
            ),
        )
        self.multipart_count = 0
        # An open upload keeps its bucket from moving, so a client aborts those that have failed.
        self.buckets_with_failed_uploads: set[str] = set()

    def get(self, path: str) -> bytes | None:
        with s3_request("GET", path) as place:
            try:
                response = self.client.get_object(**place)
            except self.client.exceptions.NoSuchKey:
                return None
            if response["Metadata"] != {"bucket": place["Bucket"]} or response["ContentType"] != "image/png":
                raise Failure(f"{path} has lost its type or its metadata: {response['ResponseMetadata']}")
            return bytes(response["Body"].read())

    def put(self, path: str, body: IO[bytes], length: int) -> None:
        with s3_request("PUT", path) as place:
            headers = {"ContentType": "image/png", "Metadata": {"bucket": place["Bucket"]}}
            if length <= PART_BYTES_MIN:
                self.client.put_object(**place, **headers, Body=body.read())
                return
            try:
                upload = self.client.create_multipart_upload(**place, **headers)["UploadId"]
                self.upload_parts({**place, "UploadId": upload}, body, length)
            except (BotoCoreError, ClientError):
                self.buckets_with_failed_uploads.add(place["Bucket"])
                raise

    def delete(self, path: str) -> None:
        with s3_request("DELETE", path) as place:
            if random.random() < 0.5:
                self.client.delete_object(**place)
                return
            result = self.client.delete_objects(Bucket=place["Bucket"], Delete={"Objects": [{"Key": place["Key"]}]})
            if "Errors" in result:
                raise RequestFailed(f"DELETE {path}: {result['Errors']}")

    def paths(self, bucket: str) -> list[str]:
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=bucket)
        return [f"{bucket}/{entry['Key']}" for page in pages for entry in page.get("Contents", [])]

    def upload_parts(self, upload: dict[str, str], body: IO[bytes], length: int) -> None:
        part_bytes = PART_BYTES_OF_LARGE_VALUE if length > PART_BYTES_OF_LARGE_VALUE else PART_BYTES_MIN
        parts: list[dict[str, object]] = []
        while part := body.read(part_bytes):
            number = len(parts) + 1
            response = self.client.upload_part(**upload, PartNumber=number, Body=part)
            parts.append({"PartNumber": number, "ETag": response["ETag"]})
        self.client.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        self.multipart_count += 1

    def abort_failed_uploads(self) -> None:
        for bucket in sorted(self.buckets_with_failed_uploads):
            with s3_request("the abort of uploads in", bucket):
                for upload in self.client.list_multipart_uploads(Bucket=bucket).get("Uploads", []):
                    self.client.abort_multipart_upload(Bucket=bucket, Key=upload["Key"], UploadId=upload["UploadId"])
            self.buckets_with_failed_uploads.remove(bucket)


@contextlib.contextmanager
def s3_request(method: str, path: str) -> Iterator[dict[str, str]]:
    bucket, _, key = path.partition("/")
    try:
        yield {"Bucket": bucket, "Key": key}
    except (BotoCoreError, ClientError) as error:
        raise RequestFailed(f"{method} {path}: {error}") from error


@dataclass(frozen=True)
class Value:
    seed: str
    length: int

    def content(self) -> bytes:
        return random.Random(self.seed).randbytes(self.length)


@dataclass
class History:
    """What a path may hold. `None` stands for no value."""

    current: Value | None = None
    # Writes and deletions that have failed. Each one may take effect once, at any later time.
    uncertain: list[Value | None] = field(default_factory=list)


class Client:
    """Is the only writer of its paths. Each request goes to a random proxy."""

    def __init__(self, connections: list[Connection], paths: list[str], cold_paths: list[str]) -> None:
        self.connections = connections
        self.hot_paths = paths
        # Cold paths are written once, so no later write can hide their loss.
        self.histories = {path: History() for path in paths + cold_paths}
        self.dice = random.Random(paths[0])
        self.counts: Counter[str] = Counter()
        self.failures: list[str] = []

    def write_all(self) -> None:
        for path in self.histories:
            self.write(path)

    def read_all(self) -> None:
        for path in self.histories:
            self.read(path)

    def run(self, done: Event) -> None:
        """Notes failed requests, and goes on. A wrong value raises `Failure`."""
        while not done.wait(PAUSE_SECONDS):
            try:
                self.send_one()
            except RequestFailed as error:
                self.failures.append(str(error))

    def send_one(self) -> None:
        for connection in self.connections:
            if isinstance(connection, S3):
                connection.abort_failed_uploads()
        choice = self.dice.random()
        if choice < 0.2:
            self.read(self.dice.choice(list(self.histories)))
        elif choice < 0.55:
            self.read(self.dice.choice(self.hot_paths))
        elif choice < 0.9:
            self.write(self.dice.choice(self.hot_paths))
        else:
            self.delete(self.dice.choice(self.hot_paths))

    def read(self, path: str) -> None:
        self.counts["reads"] += 1
        found = self.dice.choice(self.connections).get(path)
        history = self.histories[path]
        if found == content_of(history.current):
            return
        for value in history.uncertain:
            if found == content_of(value):
                history.uncertain.remove(value)
                history.current = value
                return
        what = "no value" if found is None else f"another value, of {len(found)} bytes"
        raise Failure(f"{path} is lost or old: expected {history}, got {what}")

    def write(self, path: str) -> None:
        self.counts["writes"] += 1
        length = self.dice.randrange(SMALL_BYTES_MAX)
        if self.dice.random() < LONG_SHARE:
            length += PART_BYTES_MIN + 1
        value = Value(f"{path} {self.counts['writes']}", length)
        with self.changing(path, value):
            self.dice.choice(self.connections).put(path, io.BytesIO(value.content()), length)

    def delete(self, path: str) -> None:
        self.counts["deletions"] += 1
        with self.changing(path, None):
            self.dice.choice(self.connections).delete(path)

    @contextlib.contextmanager
    def changing(self, path: str, value: Value | None) -> Iterator[None]:
        try:
            yield
        except RequestFailed:
            self.histories[path].uncertain.append(value)
            raise
        self.histories[path].current = value


def content_of(value: Value | None) -> bytes | None:
    return value.content() if value else None
