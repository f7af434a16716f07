"""Measures the first sync of a store over loopback, for one or more builds.

    python benches/sync.py OBSERVATIONS COMMAND...

OBSERVATIONS is a file for `load --as-observations`. The log holds the same events as the sync
sends, without compression. The builds take turns, and the table shows medians.
"""

import argparse
import json
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

RUNS = 21


def run(program: str, store: Path, *arguments: str) -> Any:
    """Runs a command, and returns its JSON output."""
    command = [program, "--store", str(store), "--json", *arguments]
    return json.loads(subprocess.run(command, check=True, capture_output=True).stdout)


def serve(program: str, store: Path, stack: ExitStack) -> str:
    """Serves a store until `stack` is closed, and returns its address."""
    options = ["serve", "--no-mdns", "--listen", "/ip4/127.0.0.1/tcp/0"]
    node = subprocess.Popen(
        [program, "--store", store, *options], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )
    stack.enter_context(node)
    stack.callback(node.kill)
    assert node.stdout
    return str(json.loads(node.stdout.readline())["listen"][0])


def sync(program: str, store: Path, address: str) -> tuple[int, float]:
    """Syncs a new store, and returns the bytes that it receives and the milliseconds."""
    new = store.with_name("new")
    start = time.perf_counter()
    result = run(program, new, "sync", address, "--cluster-key", str(store / "cluster.key"))
    elapsed = time.perf_counter() - start
    shutil.rmtree(new)
    return result["received_bytes"], 1000 * elapsed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("observations")
    parser.add_argument("commands", nargs="+")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        nodes = []
        for number, program in enumerate(options.commands):
            store = Path(directory, str(number))
            run(program, store, "load", "--as-observations", options.observations)
            nodes.append((program, store, serve(program, store, stack)))
        log_bytes = run(program, store, "status")["log_bytes"]
        rounds = [[sync(*node) for node in nodes] for _ in range(RUNS)]

    print("| build | bytes | of the log's bytes | time |\n|---|---:|---:|---:|")
    for program, results in zip(options.commands, zip(*rounds, strict=True), strict=True):
        received, elapsed = (median(column) for column in zip(*results, strict=True))
        print(f"| {program} | {received:,} | {received / log_bytes:.2f} | {elapsed:.0f} ms |")


if __name__ == "__main__":
    main()
