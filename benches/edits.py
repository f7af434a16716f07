"""Times edits of facts through MCP as a memory grows, beside the official memory server.

    python benches/edits.py target/release/consilience path/to/server-memory/dist/index.js

Each server first stores the given number of facts, and deletes as many others.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from statistics import median

SIZES = (1_000, 10_000, 100_000)
FACTS_PER_ENTITY = 50
ENTITIES_PER_CALL = 100
CALLS = 31


class Server:
    """An MCP server on stdio."""

    def __init__(self, command: list[str], folder: str) -> None:
        """Start the server with all its files in `folder`."""
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=folder,
            env={"PATH": os.environ["PATH"], "HOME": folder, "MEMORY_FILE_PATH": f"{folder}/m"},
            text=True,
        )
        client = {"name": "bench", "version": "1"}
        self.request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client)
        self.send(method="notifications/initialized")

    def send(self, **message: object) -> None:
        """Send one message."""
        print(json.dumps({"jsonrpc": "2.0", **message}), file=self.process.stdin, flush=True)

    def request(self, method: str, **params: object) -> None:
        """Send a request, and wait until it has succeeded."""
        self.send(id=1, method=method, params=params)
        for line in self.process.stdout or []:
            response = json.loads(line)
            if "id" in response:
                if "error" in response or response["result"].get("isError"):
                    raise RuntimeError(line)
                return
        raise RuntimeError("the server has exited")

    def call(self, tool: str, **arguments: object) -> float:
        """Call a tool, and return how long it took in milliseconds."""
        start = time.perf_counter()
        self.request("tools/call", name=tool, arguments=arguments)
        return (time.perf_counter() - start) * 1000


def fill(server: Server, size: int) -> None:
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


def measure(command: list[str], size: int) -> list[float]:
    """Return the median times to add, correct and delete a fact."""
    with tempfile.TemporaryDirectory() as folder:
        server = Server(command, folder)
        fill(server, size)
        times = []
        for number in range(CALLS):
            old, new = [f"old {number}"], [f"new {number}"]
            addition = {"entityName": "live 7", "contents": old}
            # The official server ignores "replaces", and only adds the new text.
            correction = {"entityName": "live 7", "contents": new, "replaces": old}
            deletion = {"entityName": "live 7", "observations": new}
            times.append(
                (
                    server.call("add_observations", observations=[addition]),
                    server.call("add_observations", observations=[correction]),
                    server.call("delete_observations", deletions=[deletion]),
                )
            )
        server.process.communicate()
    return [median(column) for column in zip(*times, strict=True)]


def main() -> None:
    """Print our times, and how many times as long the official server takes."""
    ours, official = map(os.path.abspath, sys.argv[1:])
    print("| live facts, and deleted ones | add | correct | delete |\n|---:|---:|---:|---:|")
    for size in SIZES:
        pairs = zip(measure([ours, "mcp"], size), measure(["node", official], size), strict=True)
        cells = " | ".join(f"{own:.2f} ms ({other / own:.1f}x)" for own, other in pairs)
        print(f"| {size:,} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
