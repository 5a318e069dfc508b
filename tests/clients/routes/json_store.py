"""`cargo xtask long json-store`: three separate etcd servers become one store behind `key: { json: /key }`."""

import base64
import contextlib
import http.client
import json
import random
from collections.abc import Callable, Iterator
from typing import Any

from common import TIMEOUT_SECONDS, Example, expect, free_address, main, say
from harness import running
from servers import ringway

KEYS = 600
# Every 25th value has this size, which is 1.2 MB in base64.
LARGE_VALUE_BYTES = 900_000

Members = dict[str, str]


def escaped(members: Members) -> str:
    """Writes each character of the key, and of its member's name, as an escape."""
    text = json.dumps(members)
    for word in "key", members["key"]:
        text = text.replace(f'"{word}"', '"' + "".join(f"\\u{ord(letter):04X}" for letter in word) + '"')
    return text


SPELLINGS: dict[str, Callable[[Members], str]] = {
    "compact": lambda members: json.dumps(members, separators=(",", ":")),
    "key first": lambda members: json.dumps(members, sort_keys=True),
    "white space": lambda members: "\r\n " + json.dumps(members, indent="\t", separators=(" ,\r", " : ")) + "\n",
    "escaped slashes": lambda members: json.dumps(members).replace("/", "\\/"),
    "Unicode escapes": escaped,
    # etcd ignores unknown members.
    "decoys": lambda members: json.dumps({"a": {"key": "AA=="}, "b": '","key":"AA==', "keys": ["key"], **members}),
}


def steps(example: Example) -> str:
    dice = random.Random(1)
    sizes = [100 if number % 25 else LARGE_VALUE_BYTES for number in range(KEYS)]
    values = {encode(dice.randbytes(dice.randint(8, 60))): encode(dice.randbytes(size)) for size in sizes}
    with contextlib.ExitStack() as stack:
        servers = {name: stack.enter_context(etcd(example, name)) for name in ("e1", "e2", "e3")}
        routes = [{"match": {"path": ["/v3/kv/put", "/v3/kv/range"]}, "key": {"json": "/key"}}]
        proxy = stack.enter_context(ringway(example, routes=routes, backends={"list": servers}))
        for key, value in values.items():
            spell = dice.choice(list(SPELLINGS.values()))
            post(proxy, "put", framed(dice, spell({"value": value, "key": key})))
        for name, spell in SPELLINGS.items():
            found = 0
            for key, value in values.items():
                entries = post(proxy, "range", framed(dice, spell({"limit": "1", "key": key}))).get("kvs", [])
                found += [entry["value"] for entry in entries] == [value]
            say(f"{name}: {found} of {KEYS} keys are found.")
            expect("found keys", found, KEYS)
        count_all = json.dumps({"key": encode(b"\0"), "range_end": encode(b"\0"), "count_only": True}).encode()
        counts = [int(post(address, "range", count_all).get("count", 0)) for address in servers.values()]
    say(f"The servers hold {counts} keys.")
    expect("the keys of all servers", sum(counts), KEYS)
    expect("each server holds a quarter of the keys or more", min(counts) >= KEYS / 4, True)
    return ""


@contextlib.contextmanager
def etcd(example: Example, name: str) -> Iterator[str]:
    """Runs a cluster of one member."""
    address, peer = free_address(), f"http://{free_address()}"
    command = ["etcd", f"--name={name}", f"--initial-cluster={name}={peer}"]
    command += [f"--listen-client-urls=http://{address}", f"--advertise-client-urls=http://{address}"]
    command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
    with running(example, address, command):
        example.wait_until(f"{name} is ready", lambda: "ready to serve client requests" in example.log(address))
        yield address


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def framed(dice: random.Random, text: str) -> bytes | list[bytes]:
    """Cuts half of the bodies into chunks: short ones into single bytes, long ones into 2,000 parts."""
    body, size = text.encode(), len(text) // 2_000 + 1
    return body if dice.random() < 0.5 else [body[at:at + size] for at in range(0, len(body), size)]


def post(address: str, operation: str, body: bytes | list[bytes]) -> Any:
    """Sends the media type of `curl -d`, which etcd's users call."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("POST", f"/v3/kv/{operation}", body, {"Content-Type": "application/x-www-form-urlencoded"})
        response = connection.getresponse()
        text = response.read().decode()
    expect(f"the status of {operation}, with {text[:300]}", response.status, 200)
    return json.loads(text)


main(steps)
