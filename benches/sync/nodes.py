"""Measures whether the cost of a node grows with the size of its cluster.

    python -m benches.sync.nodes [NODES...] [--settle SECONDS] [--idle SECONDS] [--writes WRITES]

Each node is a `serve` process, which is told only the address of the first. The script fails unless
every node learns of all others. It runs in a network namespace of its own, so it needs Linux,
`unshare` and `ip`.

The idle figures come from the kernel, before any command has contacted a node. The bytes are those
of the loopback interface, with all headers. Each node then gets a `watch` process, which sleeps
until a write arrives. The times are medians, and include the start of `observe` or `wait`. All
nodes share the cores of one machine, so these times grow with the work of the whole cluster.
"""

import argparse
import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ..common.command import ask, command, hide_model, isolate, received_bytes, run, scratch, serve
from ..common.measure import Figures, medians, print_table

Process = subprocess.Popen[bytes]

FIRST_PORT = 4747
# The time for the acknowledgments of a write to end, before the next write.
PAUSE_SECONDS = 2
# A write that has not reached all nodes after this time fails the run.
TIMEOUT_SECONDS = 120
# So does a node that has not learned of all others after this time.
MEMBERS_TIMEOUT_SECONDS = 1800


def cpu_seconds(process: Process) -> float:
    """Return the CPU time of a process. The 10 ms steps of /proc are too coarse for idle nodes."""
    # This is how Linux encodes the result of `clock_getcpuclockid`, which is missing in Python.
    return time.clock_gettime(~process.pid << 3 | 2)


def measure_idle(nodes: list[Process], duration: float) -> Figures:
    """Measure the nodes without contacting them."""
    start, bytes_before = time.perf_counter(), received_bytes()
    cpu_before = sum(map(cpu_seconds, nodes))
    time.sleep(duration)
    cpu = sum(map(cpu_seconds, nodes)) - cpu_before
    received = received_bytes() - bytes_before
    node_seconds = len(nodes) * (time.perf_counter() - start)

    return {
        "idle traffic per node, bytes/s": received / node_seconds,
        "idle CPU time per node, % of a core": 100 * cpu / node_seconds,
        "most open files of a node": max(len(os.listdir(f"/proc/{n.pid}/fd")) for n in nodes),
    }


def measure_members(stores: list[Path]) -> Figures:
    """Wait until every node knows all the others. Relayed heartbeats can take minutes for that."""

    def unknown(store: Path) -> int:
        known = len(subprocess.check_output(command(store, "--json", "peers")).splitlines())
        return len(stores) - 1 - known

    start = time.monotonic()
    behind = {store: count for store in stores if (count := unknown(store))}
    most, waited = max(behind.values(), default=0), 0.0
    while behind:
        if waited > MEMBERS_TIMEOUT_SECONDS:
            raise SystemExit(f"{len(behind)} of {len(stores)} nodes do not know all others")
        time.sleep(PAUSE_SECONDS)
        behind = {store: count for store in behind if (count := unknown(store))}
        waited = time.monotonic() - start
    return {"most members that a node does not know yet": most, "until all know all, s": waited}


def create_space(stores: list[Path]) -> None:
    """Write a first pattern, and wait until all nodes have its space, which `watch` requires."""
    run(command(stores[0], "cite", "first", "episode"))
    deadline = time.monotonic() + TIMEOUT_SECONDS
    for store in stores:
        while not ask(store, "status")["spaces"]:
            if time.monotonic() > deadline:
                raise SystemExit(f"the first write has not reached {store.name}")
            time.sleep(PAUSE_SECONDS)


@contextmanager
def watch(store: Path) -> Iterator[Process]:
    """Run `watch`, which also prints the patterns that have arrived before it started."""
    line = command(store, "--json", "watch", "--since", "1h")
    with subprocess.Popen(line, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.terminate()


def write_to_all(store: Path, pattern: str, watchers: list[Process]) -> float:
    """Write a pattern on one node, and return the seconds until all watchers have printed it."""

    def give_up() -> None:
        for watcher in watchers:
            watcher.terminate()

    timeout = threading.Timer(TIMEOUT_SECONDS, give_up)
    timeout.start()
    try:
        start = time.perf_counter()
        # `watch --since` would skip a pattern without a confidence.
        run(command(store, "observe", pattern, "--confidence", "0.5"))
        for number, watcher in enumerate(watchers):
            changes = map(json.loads, watcher.stdout or [])
            if not any(change.get("pattern") == pattern for change in changes):
                raise SystemExit(f"`watch` on node-{number} has not printed {pattern}")
        return time.perf_counter() - start
    finally:
        timeout.cancel()


def measure_writes(stores: list[Path], writes: int) -> Figures:
    """Write on one node after another, and run `wait` on the first after each write."""
    create_space(stores)
    with ExitStack() as stack:
        watchers = [stack.enter_context(watch(store)) for store in stores]
        # This write is not measured. It shows that all watchers are running.
        write_to_all(stores[0], "warm-up", watchers)

        rounds = []
        for number in range(writes):
            time.sleep(PAUSE_SECONDS)
            writer = stores[-1 - number * len(stores) // writes]
            arrival = write_to_all(writer, f"news-{number}", watchers)
            wait = run(command(stores[0], "wait"))
            rounds.append(
                {
                    "until one write reaches all nodes, ms": 1000 * arrival,
                    "`wait` afterwards, ms": 1000 * wait.seconds,
                }
            )
    return medians(rounds)


def measure(count: int, settle: float, idle: float, writes: int) -> Figures:
    """Start and measure one cluster."""
    with scratch() as directory, ExitStack() as stack:
        stores = [directory / f"node-{number}" for number in range(count)]
        key = ("--cluster-key", directory / "cluster.key")
        nodes = [stack.enter_context(serve(stores[0], *key, port=FIRST_PORT))]
        for store in stores[1:]:
            nodes.append(stack.enter_context(serve(store, *key, f"--peer=127.0.0.1:{FIRST_PORT}")))
        time.sleep(settle)

        figures = measure_idle(nodes, idle) | measure_members(stores)
        return figures | measure_writes(stores, writes)


def main() -> None:
    """Print one column for each cluster, and the ratio of the largest to the smallest."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nodes", nargs="*", type=int, default=[10, 40, 150])
    parser.add_argument("--settle", type=float, default=120, help="seconds before measuring")
    parser.add_argument("--idle", type=float, default=60, help="seconds of measured idling")
    parser.add_argument("--writes", type=int, default=5)
    options = parser.parse_args()
    if min(options.nodes) < 2 or options.writes < 1:
        parser.error("a run needs at least two nodes and one write")
    isolate()
    hide_model()

    columns = {
        f"{count} nodes": measure(count, options.settle, options.idle, options.writes)
        for count in sorted(set(options.nodes))
    }
    small, large = (columns[f"{pick(options.nodes)} nodes"] for pick in (min, max))
    columns["ratio"] = {label: large[label] / cost for label, cost in small.items() if cost}
    print_table("", columns)


if __name__ == "__main__":
    main()
