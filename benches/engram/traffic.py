"""Measures the traffic of ten nodes at the rate from which Engram derives its 5 KB/s.

    python -m benches.engram.traffic

The cluster gains five patterns a minute, each with 768 dimensions and 100 episodes. The bytes are
those of the loopback interface in a new network namespace, with all headers. Needs Linux.
"""

import random
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

from ..common.command import (
    ask,
    command,
    hide_model,
    isolate,
    received_bytes,
    run,
    scratch,
    serve,
    write_lines,
)
from ..common.measure import print_table

NODES, PATTERNS, DIMENSIONS, EPISODES = 10, 10, 768, 100
SECONDS_PER_PATTERN = 12
# The time for the traffic after the joins to end.
SETTLE_SECONDS = 15


def write_pattern(store: Path, number: int) -> None:
    """Write a new pattern on one node."""
    generator = random.Random(number)
    pattern = {
        "pattern": f"belief-{number}",
        "episodes": [str(uuid.UUID(bytes=generator.randbytes(16))) for _ in range(EPISODES)],
        "embedding": [generator.gauss(0, 1) for _ in range(DIMENSIONS)],
        "confidence": 0.5,
    }
    file = store.with_suffix(".jsonl")
    write_lines(file, [pattern])
    run(command(store, "load", "--as-observations", file))


def measure(stores: list[Path]) -> float:
    """Connect the running nodes, and return the kilobytes per second that each receives."""
    ticket = ask(stores[0], "invite")["ticket"]
    for store in stores[1:]:
        run(command(store, "join", ticket))
    time.sleep(SETTLE_SECONDS)

    before, start = received_bytes(), time.perf_counter()
    for number in range(PATTERNS):
        write_pattern(stores[number % NODES], number)
        time.sleep(max(0, start + (number + 1) * SECONDS_PER_PATTERN - time.perf_counter()))
    rate = (received_bytes() - before) / (time.perf_counter() - start)

    assert all(ask(store, "root") == ask(stores[0], "root") for store in stores)
    return rate / NODES / 1000


def main() -> None:
    """Print the traffic."""
    isolate()
    hide_model()
    with scratch() as directory, ExitStack() as nodes:
        stores = [directory / f"node-{number}" for number in range(NODES)]
        for store in stores:
            nodes.enter_context(serve(store))
        figures = {"traffic per node, KB/s": measure(stores)}
    print_table("five patterns a minute", {"consilience": figures})


if __name__ == "__main__":
    main()
