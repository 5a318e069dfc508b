"""A WSGI application that logs when each request begins and ends, in the file $NAME.requests."""

import os
import time
from collections.abc import Callable

SERVICE_SECONDS = 0.025


def application(_: object, start_response: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    with open(f"{os.environ['NAME']}.requests", "ab", buffering=0) as log:
        log.write(b"+")
        time.sleep(SERVICE_SECONDS)
        log.write(b"-")
    start_response("200 OK", [("Content-Length", "0"), ("X-Server", os.environ["NAME"])])
    return []
