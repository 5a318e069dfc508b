"""Reads the worker patterns from Synapse's manual, and makes paths that match them."""

import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from common import expect

# A room, an alias, a user, an event, and an event of room version 3, whose base64 has slashes.
IDS = [
    "!kTqzWbNfeRuLxVyHcA:example.org",
    "#café:example.org",
    "@ann.lee+work:example.org:8448",
    "$q7Zk-1mXw0_bVt5RyLc3NdPe8HsUa2JfGo4iKx9WzTE",
    "$q7Zk+1mXw0/bVt5RyLc3NdPe8HsUa2Jf//4iKx9WzTE",
]


def documented_groups(archive: Path) -> list[list[str]]:
    """Each group has the patterns of one paragraph in the source distribution's docs/workers.md."""
    with tarfile.open(archive) as source:
        manual = source.extractfile(f"{archive.name.removesuffix('.tar.gz')}/docs/workers.md")
        paragraphs = manual.read().decode().split("\n\n") if manual else []
    groups = [group for text in paragraphs if (group := re.findall(r"(?m)^\s+(\^/\S+)$", text))]
    expect("the manual has more than 100 patterns", sum(map(len, groups)) > 100, True)
    return groups


def paths(pattern: str) -> Iterator[str]:
    """Every alternative with every id, and paths that just miss each alternative."""
    for alternative in alternatives(pattern):
        if not alternative.endswith("$"):
            yield fill(alternative, IDS[0])
            alternative = alternative.rstrip("/") + "/.*"
        for name in IDS:
            path = fill(alternative, name)
            expect(f"{path} matches {pattern}", bool(re.search(pattern, path)), True)
            yield path
        path = fill(alternative, IDS[0])
        yield from (f"{path}x", f"{path}/", f"/x{path}", path[:-1], path.upper())


def alternatives(pattern: str) -> Iterator[str]:
    """Replaces the groups, innermost first, by each of their choices."""
    if not (group := re.search(r"\(([^()]*)\)(\?)?", pattern)):
        yield pattern
        return
    for choice in group[1].split("|") + ([""] if group[2] else []):
        yield from alternatives(pattern[:group.start()] + choice + pattern[group.end():])


def fill(alternative: str, name: str) -> str:
    """nginx decodes `%2F` before it matches, so `[^/]+` gets no slash. No event id stands in such a place."""
    segment = quote(name.replace("/", "_"), safe="")
    return alternative.replace("[^/]+", segment).replace(".*", quote(name, safe="")).strip("^$")
