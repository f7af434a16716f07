"""Compares `consilience mcp` with the official memory server, without a model.

    npm install --prefix target/memory-server @modelcontextprotocol/server-memory@2026.8.31
    python -m benches.assistants.server target/memory-server [FACTS...]

Each server starts once on an imported memory. For the edits, it starts on an empty memory, stores
the facts, and deletes as many others.
"""

import argparse
import re
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, chdir
from functools import partial
from pathlib import Path
from statistics import median

from ..common.command import command, hide_model, run, scratch, write_lines
from ..common.mcp import Client, connect
from ..common.measure import MEGABYTE, Figures, medians, print_comparison

FACTS_PER_ENTITY, ENTITIES_PER_CALL, CALLS, EDITS = 50, 100, 101, 31
SCRIPT = "node_modules/@modelcontextprotocol/server-memory/dist/index.js"

Start = Callable[[], AbstractContextManager[Client]]


def graph(size: int) -> Iterator[object]:
    """Yield the lines of the official server's file, with `size` facts."""
    for number in range(size // FACTS_PER_ENTITY):
        name = f"entity {number}"
        facts = [
            f"observation {index} about {name}, which is as long as most are"
            for index in range(FACTS_PER_ENTITY)
        ]
        yield {"type": "entity", "name": name, "entityType": "thing", "observations": facts}


def measure_imported(start: Start) -> Figures:
    """Measure the startup, writes and searches of a server that holds `graph`."""
    started = time.perf_counter()
    with start() as server:
        server.call("open_nodes", names=["entity 7"])
        first = time.perf_counter() - started
        additions = [{"entityName": "entity 7", "contents": [f"new {n}"]} for n in range(CALLS)]
        writes = [server.call("add_observations", observations=[each]) for each in additions]
        searches = [server.call("search_nodes", query=f"entity {n}, which") for n in range(CALLS)]
        status = Path(f"/proc/{server.process.pid}/status").read_text()
    return {
        "first response, ms": 1000 * first,
        "a write, ms": median(writes),
        "a search, ms": median(searches),
        "peak memory, MB": int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) * 1024 / MEGABYTE,
    }


def fill(server: Client, size: int) -> None:
    """Store `size` facts, after storing and deleting as many others."""
    count = size // FACTS_PER_ENTITY
    facts = [f"fact {index}, which is about as long as most" for index in range(FACTS_PER_ENTITY)]
    for state in ("deleted", "live"):
        for start in range(0, count, ENTITIES_PER_CALL):
            names = [f"{state} {n}" for n in range(start, min(count, start + ENTITIES_PER_CALL))]
            entities = [{"name": n, "entityType": "thing", "observations": facts} for n in names]
            server.call("create_entities", entities=entities)
            if state == "deleted":
                server.call("delete_entities", entityNames=names)


def measure_edits(start: Start, size: int) -> Figures:
    """Return the median times to add, correct and delete a fact."""
    with start() as server:
        fill(server, size)
        times = []
        for number in range(EDITS):
            old, new = [f"old {number}"], [f"new {number}"]
            addition = {"entityName": "live 7", "contents": old}
            # The official server ignores "replaces", and only adds the new text.
            correction = {"entityName": "live 7", "contents": new, "replaces": old}
            deletion = {"entityName": "live 7", "observations": new}
            times.append(
                {
                    "add, ms": server.call("add_observations", observations=[addition]),
                    "correct, ms": server.call("add_observations", observations=[correction]),
                    "delete, ms": server.call("delete_observations", deletions=[deletion]),
                }
            )
    return medians(times)


def servers(prefix: Path, store: Path, file: Path) -> list[Start]:
    """Return how to start our server on `store`, and the official one on `file`."""
    return [
        partial(connect, command(store, "mcp"), HOME=str(store.parent)),
        partial(connect, ["node", str(prefix / SCRIPT)], MEMORY_FILE_PATH=str(file)),
    ]


def main() -> None:
    """Print two tables for each number of facts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prefix", type=Path, help="where npm has installed the official server")
    parser.add_argument("facts", nargs="*", type=int, default=[1_000, 10_000], help="at least 400")
    options = parser.parse_args()
    prefix = options.prefix.absolute()
    hide_model()

    for size in options.facts:
        with scratch() as directory, chdir(directory):
            store, file = directory / "imported", directory / "imported.jsonl"
            write_lines(file, graph(size))
            run(command(store, "mcp", "--import", file))
            ours, theirs = map(measure_imported, servers(prefix, store, file))
            print_comparison(f"{size:,} facts", ours, {"official server": theirs})

            empty = servers(prefix, directory / "edited", directory / "edited.jsonl")
            ours, theirs = (measure_edits(start, size) for start in empty)
            print_comparison(f"after {size:,} deletions", ours, {"official server": theirs})


if __name__ == "__main__":
    main()
