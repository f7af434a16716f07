"""Measures whether a cost depends on the shape of the data, rather than on the work to be done.

    python -m benches.storage.shapes [tenants] [erasure] [episodes] [pauses]

Each case does the same work at two sizes, and the table has both costs and their ratio. The script
runs in a network namespace of its own, so it needs Linux, `unshare` and `ip`.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np

import consilience

from ..common.command import scratch
from ..common.measure import seconds

Costs = Iterator[tuple[str, float]]
Case = Callable[[Path, int], Costs]

ADDRESS = "/ip4/127.0.0.1/tcp/4747"
BATCH, DIMENSIONS, WRITES, TIMEOUT = 2_000, 384, 200, 600
# After this many seconds without a change, polling has backed off to its longest interval.
BACKOFF = 70
RANDOM = np.random.default_rng(1)


def traffic() -> float:
    """Return the kilobytes that have passed the loopback interface."""
    _, counters = Path("/proc/net/dev").read_text().split("lo:")
    return int(counters.split()[0]) / 1000


def fill(space: consilience.Space, count: int) -> None:
    """Write patterns with a short text and an embedding."""
    for first in range(0, count, BATCH):
        ids = [f"p{number}" for number in range(first, min(first + BATCH, count))]
        embeddings = RANDOM.standard_normal((len(ids), DIMENSIONS), np.float32)
        space.observe_columns(ids, texts=ids, embeddings=embeddings)


def tenants(directory: Path, spaces: int) -> Costs:
    """Sync 20,000 patterns between two nodes, idle, and then sync single writes."""
    patterns = 20_000
    with consilience.open(directory / "a") as first, consilience.open(directory / "b") as second:

        def join() -> None:
            first.connect(listen=[ADDRESS], mdns=False)
            second.join(first.invite([ADDRESS]))
            second.wait_in_sync(TIMEOUT)

        def write(number: int) -> None:
            first["t1"].cite("p1", [f"e{number}"])
            first.wait_in_sync(TIMEOUT)

        for number in range(spaces):
            fill(first[f"t{number}"], patterns // spaces)
        yield "first sync, s", seconds(join)
        assert sum(len(second[name]) for name in second) == patterns

        time.sleep(BACKOFF)
        before = traffic()
        yield "CPU time in an idle minute, s", seconds(partial(time.sleep, 60), time.process_time)
        yield "traffic in an idle minute, KB", traffic() - before

        times = [seconds(partial(write, number)) for number in range(5)]
        yield "one write and `wait_in_sync`, ms", 1000 * median(times)


def erasure(directory: Path, spaces: int) -> Costs:
    """Erase one of 2,000 patterns."""
    with consilience.open(directory / "a") as store:
        for number in range(spaces):
            fill(store[f"t{number}"], 2_000 // spaces)
        erase = partial(store["t1"].erase, ["p1"])
        yield "CPU time of erasing one pattern, s", seconds(erase, time.process_time)
        assert "p1" not in store["t1"] and "p1" in store["t2"]


def episodes(directory: Path, count: int) -> Costs:
    """Add single episodes to a pattern, and retract them."""
    embedding = RANDOM.standard_normal(768, np.float32)
    with consilience.open(directory / "a") as store:
        space = store["default"]

        def observe(ids: list[str]) -> None:
            space.observe("belief", episodes=ids, embedding=embedding, confidence=0.8)

        def mean(write: Callable[[list[str]], object], prefix: str) -> float:
            start = time.process_time()
            for number in range(WRITES):
                write([f"{prefix}-{number}"])
            # With a read at the end, work that the writes have put off counts too.
            space.get("belief")
            return 1000 * (time.process_time() - start) / WRITES

        for first in range(0, count, 10):
            observe([f"episode-{number:028}" for number in range(first, first + 10)])
        yield "CPU time of `cite`, ms", mean(partial(space.cite, "belief"), "cited")
        yield "CPU time of `observe`, ms", mean(observe, "observed")
        yield "CPU time of `retract`, ms", mean(partial(space.retract, "belief"), "cited")
        assert len(space["belief"].episodes) == count + WRITES


def pauses(directory: Path, patterns: int) -> Costs:
    """Write to a small space, while a large space erases one pattern."""
    with consilience.open(directory / "a") as store, ThreadPoolExecutor() as pool:
        large, small = store["large"], store["small"]
        fill(large, patterns)
        large.observe("secret", text="marigold")
        small.cite("p", ["first"])

        erasing = pool.submit(large.erase, ["secret"])
        waits: list[float] = []
        while not waits or not erasing.done():
            waits.append(seconds(partial(small.cite, f"p{len(waits)}", ["e"])))
            time.sleep(0.01)

        erasing.result()
        search = subprocess.run(["grep", "-rqa", "marigold", directory], check=False)
        assert search.returncode == 1, "the text was not erased"
        yield "longest wait of a write during an erasure, s", max(waits)


CASES: dict[str, tuple[Case, int, int, str]] = {
    "tenants": (tenants, 10, 1_000, "spaces"),
    "erasure": (erasure, 10, 1_000, "spaces"),
    "episodes": (episodes, 500, 20_000, "episodes"),
    "pauses": (pauses, 20_000, 200_000, "patterns"),
}


def measure(case: Case, size: int) -> dict[str, float]:
    """Run a case in a new directory."""
    with scratch() as directory:
        return dict(case(directory, size))


def main() -> None:
    """Print one table for the selected cases."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")

    if not options.isolated:
        script = [sys.executable, *sys.orig_argv[1:], "--isolated"]
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", *script])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    print("| cost | sizes | small | large | ratio |\n|---|---|---:|---:|---:|")
    for name in options.cases:
        case, small_size, large_size, unit = CASES[name]
        sizes = f"{small_size:,} and {large_size:,} {unit}"
        small_costs = measure(case, small_size)
        for row, large in measure(case, large_size).items():
            small = small_costs[row]
            ratio = f"{large / small:.1f}" if small else ""
            print(f"| {row} | {sizes} | {small:.2f} | {large:.2f} | {ratio} |", flush=True)


if __name__ == "__main__":
    main()
