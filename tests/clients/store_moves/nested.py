"""`cargo xtask long store-nesting`: MinIO lists no object below another object's name, and no move may lose one."""

import json
import sys
import urllib.error
import urllib.request

from botocore.exceptions import ClientError
from clients import S3
from common import Example, Failure, expect, say
from pool import Pool, processes
from stores import Minio, Store

# The objects of each bucket, in the order of their writes. `a` hides the others.
BUCKETS = {"inner-last": ["a", "a/b"], "outer-last": ["a/b/c", "a/d", "a"]}


def run(example: Example) -> None:
    stores: list[Store] = [Minio(example, name) for name in ("blob-1", "blob-2")]
    for store in stores:
        store.wait_until_ready()
    pool = Pool(example, stores[:1], 1, ["--delete-after", "0s"])
    client = S3(pool.urls[0]).client
    for bucket, keys in (BUCKETS | {"plain": ["a"]}).items():
        client.create_bucket(Bucket=bucket)
        for key in keys:
            client.put_object(Bucket=bucket, Key=key, Body=key)
    for key in "a/b", "missing/b":
        expect(f"an unsigned write of {key}", unsigned_put(f"{pool.urls[0]}/plain/{key}"), 403)
    try:
        client.list_buckets()
        raise Failure("the list of buckets has succeeded")
    except ClientError as error:
        expect("the list of buckets", error.response["Error"]["Code"], "NotImplemented")

    pool.join(stores[1])
    pool.wait_for_announcement("blob-2")
    pool.start_command("drain", "blob-1", "--wait")
    left = set(BUCKETS)
    while left:
        pool.wait_until("a bucket is named", lambda: named(pool, left))
        bucket = named(pool, left)[0]
        for key in BUCKETS[bucket]:
            expect(f"{bucket}/{key}", client.get_object(Bucket=bucket, Key=key)["Body"].read().decode(), key)
        client.copy_object(Bucket=bucket, Key="renamed", CopySource=f"{bucket}/a")
        client.delete_object(Bucket=bucket, Key="a")
        left.remove(bucket)
    pool.finish_command("drain")
    moved = ["inner-last/a/b", "inner-last/renamed", "outer-last/a/b/c", "outer-last/a/d", "outer-last/renamed"]
    expect("the objects of blob-2", sorted(stores[1].paths()), [*moved, "plain/a"])
    copy = client.head_object(Bucket="plain", Key="a", ChecksumMode="ENABLED")
    expect("the checksum of a copy", copy.get("ChecksumCRC32"), "6Le+Qw==")
    say("All results are as expected.")


def named(pool: Pool, buckets: set[str]) -> list[str]:
    view = json.dumps(pool.view())
    return [bucket for bucket in buckets if f"rename /{bucket}/a" in view]


def unsigned_put(url: str) -> int:
    try:
        return int(urllib.request.urlopen(urllib.request.Request(url, b"v", method="PUT")).status)
    except urllib.error.HTTPError as error:
        return error.code


if __name__ == "__main__":
    try:
        with processes("nested") as example:
            run(example)
    except Failure as failure:
        sys.exit(f"error: {failure}")
