"""A client of ringway's store with conditional writes. Usage: python3 client.py URL KEY, which adds 1 to a counter."""

import http.client
import json
import random
import sys
import time
import uuid
from dataclasses import dataclass
from urllib.parse import quote, urlsplit

# Longer than the proxy's own timeout of 15 s, so that the proxy's response arrives first.
TIMEOUT_SECONDS = 20
ATTEMPTS_MAX = 200
PAUSE_SECONDS_MAX = 0.5


class Conflict(Exception):
    """412: the condition did not hold, and nothing was written."""


class OutcomeUnknown(Exception):
    """A 5xx response, or none. A write may have taken effect, or may still take effect later."""


class Refused(Exception):
    """The request is wrong, so a retry would not help."""


@dataclass(frozen=True)
class Value:
    body: bytes
    etag: str


class Store:
    """Reads and writes keys through a proxy."""

    def __init__(self, url: str) -> None:
        self.address = urlsplit(url).netloc

    def get(self, key: str) -> Value | None:
        response, body = self.request("GET", key, None, {})
        if response.status == 200:
            return Value(body, response.headers["ETag"])
        # A proxy without a route for the path also responds with 404.
        if response.status == 404 and b'"no_such_key"' in body:
            return None
        raise Refused(f"{response.status} {body!r}")

    def put(self, key: str, body: bytes, etag: str | None) -> str:
        """Writes if the key still has this ETag, or, with None, if the key has no value. Returns the new ETag."""
        condition = {"If-Match": etag} if etag else {"If-None-Match": "*"}
        response, problem = self.request("PUT", key, body, condition)
        if response.status == 412:
            raise Conflict(key)
        if response.status not in (200, 201, 204):
            raise Refused(f"{response.status} {problem!r}")
        return str(response.headers["ETag"])

    def request(
        self, method: str, key: str, body: bytes | None, headers: dict[str, str]
    ) -> tuple[http.client.HTTPResponse, bytes]:
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)
        try:
            connection.request(method, f"/kv/{quote(key, safe='')}", body, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise OutcomeUnknown(str(error)) from error
        finally:
            connection.close()
        # Some 503s promise that nothing was written. It is simpler, and as safe, to treat them like the others.
        if response.status >= 500 or "Ringway-Outcome" in response.headers:
            raise OutcomeUnknown(f"{response.status} {content!r}")
        return response, content


class Counter:
    """A counter that many clients increment at the same time. Each thread needs its own `Counter`.

    The stored value has the count, and the number of the last increment of each writer:
    {"count": 7, "writers": {"9f3c…": 4, "02ab…": 3}}
    """

    def __init__(self, store: Store, key: str) -> None:
        self.store = store
        self.key = key
        self.writer = uuid.uuid4().hex
        self.sequence = 0
        self.conflicts = 0
        self.unknown_outcomes = 0

    def increment(self) -> int:
        """Adds 1 exactly once, and returns the count. After an exception, 1 was added once or not at all."""
        self.sequence += 1
        for attempt in range(ATTEMPTS_MAX):
            try:
                value = self.store.get(self.key)
                state = json.loads(value.body) if value else {"count": 0, "writers": {}}
                # If the value has this number already, an earlier attempt with an unknown outcome has taken effect.
                if state["writers"].get(self.writer) != self.sequence:
                    state["count"] += 1
                    state["writers"][self.writer] = self.sequence
                    # An earlier attempt may still be on its way. The condition lets at most one of the two succeed.
                    self.store.put(self.key, json.dumps(state).encode(), value.etag if value else None)
                return int(state["count"])
            except Conflict:
                self.conflicts += 1
                problem = "other clients write the key all the time"
            except OutcomeUnknown as error:
                self.unknown_outcomes += 1
                problem = str(error)
            # Exponential backoff with jitter, so that the same writers do not collide again.
            time.sleep(random.uniform(0, min(PAUSE_SECONDS_MAX, 0.01 * 2**attempt)))
        raise OutcomeUnknown(f"no success in {ATTEMPTS_MAX} attempts: {problem}")


if __name__ == "__main__":
    if len(sys.argv) != 3 or not sys.argv[1].startswith("http://"):
        sys.exit(__doc__)
    print(Counter(Store(sys.argv[1]), sys.argv[2]).increment())
