"""`cargo xtask long synapse`: nginx and ringway route by Synapse's patterns. Then two users chat through ringway."""

import base64
import itertools
import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

from common import Example, expect, free_address, get, main, output_of, say, send
from harness import running
from servers import nginx, ringway
from synapse_patterns import documented_groups, paths

CLIENT = "/_matrix/client/v3"
# An access token has the user's name in base64.
USER = "syt_([^_]+)_"
KEY = {"any": [{"header": "Authorization"}, {"query": "access_token", "as": "sent"}], "pattern": USER}
SYNC_QUERIES = ["since=s72_4_0", "timeout=0&since=s1", "not_since=1", "filter=since", "filter=a%26since%3D1"]

# The patterns of each pool, in the order of the routes.
Groups = dict[str, list[str]]
# The names and addresses of each pool's workers.
Pools = dict[str, dict[str, str]]


def steps(example: Example) -> str:
    documented = documented_groups(Path(os.environ["SYNAPSE_SOURCE"]))
    groups = {f"group{number}": patterns for number, patterns in enumerate(documented)}
    say(f"The manual has {sum(map(len, documented))} patterns in {len(groups)} groups.")
    pools = {pool: {f"{pool}-{it}": free_address() for it in "abc"} for pool in [*groups, "initial", "main"]}
    workers = [
        f'server {{ listen {address}; listen unix:{name}; return 200 "{name} $request_uri"; }}'
        for pool in pools.values() for name, address in pool.items()
    ]
    with nginx(example, "", "\n".join(workers)):
        # Some groups repeat earlier patterns, and get requests only in the reverse order.
        reached = compare(example, groups, pools) | compare(example, dict(reversed(groups.items())), pools)
    say(f"{len(reached)} of {len(workers)} workers got requests.")
    expect("most workers got requests", len(reached) > 0.8 * len(workers), True)
    expect("workers without an initial sync", set(pools["initial"]) - reached, set())
    address = free_address()
    with running(example, address, synapse(example, address)):
        with ringway(example, routes=routes(groups), pools={pool: [address] for pool in pools}) as proxy:
            chat(proxy)
    return ""


def compare(example: Example, groups: Groups, pools: Pools) -> set[str]:
    """Sends each request through both proxies. Returns the workers that got one."""
    # nginx hashes the names of the sockets. Unlike free ports, these give the same ring in every run.
    rings = {pool: {"list": workers, "placement": "nginx", "ring_name": "{id}"} for pool, workers in pools.items()}
    reached, differences, cases = set(), [], list(requests(groups))
    with nginx(example, *nginx_directives(groups, pools)) as peer:
        with ringway(example, routes=routes(groups), pools=rings) as proxy:
            for target, headers in cases:
                expected, found = (get(f"http://{address}{target}", headers) for address in (peer, proxy))
                expect(f"nginx's status for {target}", expected[0], 200)
                reached.add(expected[1].split()[0])
                if found != expected:
                    differences.append(f"nginx: {expected}, ringway: {found}")
    say(f"{len(cases)} requests: {len(differences)} differ in pool, worker or forwarded target.")
    expect("the first differences", differences[:10], [])
    return reached


def requests(groups: Groups) -> Iterator[tuple[str, dict[str, str]]]:
    """Each target comes from another user. Every third token is in the query."""
    targets = sorted({path for pattern in itertools.chain(*groups.values()) for path in paths(pattern)})
    targets += [f"{CLIENT}/sync?{query}" for query in SYNC_QUERIES] * 10
    for number, target in enumerate(targets):
        token = f"syt_{base64.b64encode(b'user%05d' % number).decode()}_aBcD_{number}"
        if number % 3:
            yield target, {"Authorization": f"Bearer {token}"}
        else:
            yield f"{target}{'&' if '?' in target else '?'}access_token={token}", {}


def sync_pattern(groups: Groups) -> str:
    return next(pattern for pattern in itertools.chain(*groups.values()) if re.search(pattern, f"{CLIENT}/sync"))


def routes(groups: Groups) -> list[dict[str, Any]]:
    matches: dict[str, Any] = {"initial": {"pattern": [sync_pattern(groups)], "query": {"since": False}}}
    matches |= {pool: {"pattern": patterns} for pool, patterns in groups.items()}
    matches["main"] = {"path": "/**"}
    return [{"name": it, "match": match, "pool": it, "key": KEY, "without_key": "any"} for it, match in matches.items()]


def nginx_directives(groups: Groups, pools: Pools) -> tuple[str, str]:
    server, sync = "location / { proxy_pass http://main; }\n", sync_pattern(groups)
    for pool, patterns in groups.items():
        for pattern in patterns:
            initial = 'if ($arg_since = "") { proxy_pass http://initial; }' if pattern == sync else ""
            server += f"location ~ {pattern} {{ {initial} proxy_pass http://{pool}; }}\n"
    http = f'map $http_authorization$arg_access_token $user {{ "~{USER}" $1; }}\n'
    for pool, workers in pools.items():
        http += f"upstream {pool} {{ hash $user consistent; {' '.join(f'server unix:{it};' for it in workers)} }}\n"
    return server, http


def synapse(example: Example, address: str) -> list[str]:
    """Returns the command of a homeserver that contacts no other host."""
    host, port = address.split(":")
    listener = {"bind_addresses": [host], "port": int(port), "type": "http", "resources": [{"names": ["client"]}]}
    settings = {
        "server_name": "chat.test",
        "listeners": [listener],
        "database": {"name": "sqlite3", "args": {"database": ":memory:"}},
        "signing_key_path": str(example.directory / "signing.key"),
        "enable_registration": True,
        "enable_registration_without_verification": True,
        "report_stats": False,
        "trusted_key_servers": [],
        "federation_domain_whitelist": [],
    }
    file = example.directory / "homeserver.yaml"
    file.write_text(json.dumps(settings))
    command = [sys.executable, "-m", "synapse.app.homeserver", "--config-path", str(file)]
    output_of(*command, "--generate-keys")
    return command


def chat(proxy: str) -> None:
    def call(token: str, method: str, path: str, **body: Any) -> Any:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        status, text = send(method, f"http://{proxy}{CLIENT}{path}", headers, json.dumps(body) if body else None)
        expect(f"the status of {method} {path}, with {text[:300]}", status, 200)
        return json.loads(text)

    def log_in(name: str) -> Any:
        call("", "POST", "/register", username=name, password=name, auth={"type": "m.login.dummy"})
        user = {"type": "m.id.user", "user": name}
        return call("", "POST", "/login", type="m.login.password", identifier=user, password=name)["access_token"]

    ann, bob = log_in("ann"), log_in("bob/home")
    profile = call(ann, "GET", "/profile/%40bob%2Fhome%3Achat.test")
    expect("the name of a user with a slash", profile["displayname"], "bob/home")
    room = call(ann, "POST", "/createRoom", preset="public_chat", room_version="3")["room_id"]
    call(bob, "POST", f"/join/{quote(room)}", reason="to chat")
    since, text = call(bob, "GET", "/sync")["next_batch"], "Grüße"
    sent = call(ann, "PUT", f"/rooms/{quote(room)}/send/m.room.message/1", msgtype="m.text", body=text)["event_id"]
    timeline = call(bob, "GET", f"/sync?since={since}&timeout=10000")["rooms"]["join"][room]["timeline"]
    expect("the last event of the sync", timeline["events"][-1]["event_id"], sent)
    event = call(bob, "GET", f"/rooms/{quote(room)}/event/{quote(sent, safe='')}")
    expect("the message", event["content"]["body"], text)
    say("Synapse through ringway: two users register and log in. One sends a message, and the other one's sync has it.")


main(steps)
