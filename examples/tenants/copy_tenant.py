#!/usr/bin/env python3
"""The command for `ringway move`: locks a tenant at the old backend, then copies the tenant to the new backend."""

import argparse
import http.client
import json
import os
import sys
from contextlib import closing
from typing import Any

TIMEOUT_SECONDS = 120


class Refused(Exception):
    """A backend has refused a step."""


def copy(backends: dict[str, str], tenant: str, old: str, new: str, version: int) -> None:
    snapshot = call(backends[old], tenant, "lock", version=version, destination=new)
    call(backends[new], tenant, "load", **snapshot)


def undo(backends: dict[str, str], tenant: str, old: str) -> None:
    """Unlocks a tenant after a failed move. The new backend refuses the fence if it has loaded the copy."""
    lock = call(backends[old], tenant, "status")
    if lock["state"] == "absent":
        raise Refused(f"{old} does not have {tenant}")
    if lock["state"] == "locked":
        call(backends[lock["destination"]], tenant, "fence", version=lock["version"])
        call(backends[old], tenant, "unlock", version=lock["version"])


def call(address: str, tenant: str, step: str, **arguments: object) -> Any:
    with closing(http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("POST", f"/move/{step}", json.dumps(arguments), {"X-Tenant": tenant})
        response = connection.getresponse()
        text = response.read().decode().strip()
    if response.status != 200:
        raise Refused(f"{address} refuses to {step} {tenant}: {text}")
    return json.loads(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("backends", nargs="+", metavar="POOL=ADDRESS")
    parser.add_argument("--undo", nargs=2, metavar=("TENANT", "OLD_POOL"), help="unlock a tenant after a failed move")
    arguments = parser.parse_args()
    backends = dict(backend.partition("=")[::2] for backend in arguments.backends)
    try:
        if arguments.undo:
            undo(backends, *arguments.undo)
        else:
            tenant, old, new = (os.environ[f"RINGWAY_MOVE_{name}"] for name in ("KEY", "FROM", "TO"))
            copy(backends, tenant, old, new, int(os.environ["RINGWAY_MOVE_VERSION"]))
    except KeyError as name:
        sys.exit(f"error: {name} is missing; name every pool, and let `ringway move` run this command")
    except (Refused, OSError, http.client.HTTPException) as error:
        sys.exit(f"error: {error}; the tenant may stay locked until you repeat the move")


if __name__ == "__main__":
    main()
