"""Measures how the cost of an engine's updates grows with the age of the store, beside SQLite.

    python -m benches.engram.tenants [--runs RUNS]

100 tenants have 20 beliefs of 768 dimensions each. Every run gives each belief two more episodes
and a new confidence, in one durable batch for each tenant. CPU times and bytes written are means
over the last 40 runs. Needs Linux.

The last table connects a second node, and compares beliefs of 100 and of 16,000 episodes.
"""

import argparse
import sqlite3
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

import numpy as np

import consilience

from ..common.command import megabytes, scratch
from ..common.measure import MEGABYTE, Figures, in_new_process, print_comparison, print_table

TENANTS, BELIEFS, DIMENSIONS, EPISODES_PER_RUN = 100, 20, 768, 2
# Each table has the mean cost of this many runs.
RUNS_PER_TABLE = 40
# With a peer, the larger beliefs of this many tenants have as many episodes as all after 400 runs.
PEER_TENANTS, PEER_EPISODES = 5, (100, 16_000)
# The runs with a peer are this many seconds apart, so that they span several checks of the link.
PEER_RUN_INTERVAL = 0.5


class Update(NamedTuple):
    """The change to one belief. Only the first run has an embedding."""

    belief: str
    episodes: list[str]
    confidence: float
    embedding: list[float] | None


Write = Callable[[str, list[Update]], None]
Contestant = Callable[[Path], AbstractContextManager[Write]]


def observe(store: consilience.Store, tenant: str, updates: list[Update]) -> None:
    """Write one batch to the space of a tenant."""
    store[tenant].observe_all(
        {
            "id": update.belief,
            "episodes": update.episodes,
            "confidence": update.confidence,
            "embedding": update.embedding,
        }
        for update in updates
    )


@contextmanager
def ours(directory: Path) -> Iterator[Write]:
    """Keep each tenant in a space of its own."""
    with consilience.open(directory / "store") as store:
        yield partial(observe, store)


@contextmanager
def sqlite(directory: Path) -> Iterator[Write]:
    """Keep one row for each episode, with a write-ahead log and full syncs."""
    with closing(sqlite3.connect(directory / "store.db")) as database:
        database.executescript(
            """
            PRAGMA journal_mode = WAL;
            PRAGMA synchronous = FULL;
            CREATE TABLE beliefs (tenant, id, confidence, PRIMARY KEY (tenant, id)) WITHOUT ROWID;
            CREATE TABLE embeddings (tenant, id, embedding, PRIMARY KEY (tenant, id));
            CREATE TABLE episodes (tenant, id, episode, PRIMARY KEY (tenant, id, episode))
                WITHOUT ROWID;
            """
        )

        def write(tenant: str, updates: list[Update]) -> None:
            with database:
                for belief, episodes, confidence, embedding in updates:
                    row = (tenant, belief, confidence)
                    database.execute("REPLACE INTO beliefs VALUES (?, ?, ?)", row)
                    rows = [(tenant, belief, episode) for episode in episodes]
                    database.executemany("INSERT INTO episodes VALUES (?, ?, ?)", rows)
                    if embedding is not None:
                        blob = (tenant, belief, np.array(embedding, np.float32).tobytes())
                        database.execute("INSERT INTO embeddings VALUES (?, ?, ?)", blob)

        yield write


def counter(file: str, name: str) -> int:
    """Return a number from a file in /proc/self."""
    _, rest = (Path("/proc/self") / file).read_text().split(f"{name}:", 1)
    return int(rest.split()[0])


def batch(random: np.random.Generator, run: int) -> list[Update]:
    """Return the updates of one tenant."""
    return [
        Update(
            f"belief-{belief}",
            [str(uuid.UUID(bytes=random.bytes(16))) for _ in range(EPISODES_PER_RUN)],
            random.random(),
            random.standard_normal(DIMENSIONS).tolist() if run == 1 else None,
        )
        for belief in range(BELIEFS)
    ]


def measure(contestant: Contestant, runs: int) -> dict[int, Figures]:
    """Return the costs after every few runs, by the number of the run."""
    with scratch() as directory:
        tables = measure_in(directory, contestant, runs)
        if runs in tables:
            tables[runs]["disk use after closing, MB"] = disk_use(directory)
    return tables


def measure_in(directory: Path, contestant: Contestant, runs: int) -> dict[int, Figures]:
    """Like `measure`, for the time that the store is open."""
    random = np.random.default_rng(1)
    updates = RUNS_PER_TABLE * TENANTS * BELIEFS
    tables = {}
    peak = 0.0
    with contestant(directory) as write:
        written, cpu_seconds = counter("io", "wchar"), 0.0
        for run in range(1, runs + 1):
            batches = [batch(random, run) for _ in range(TENANTS)]
            start = time.process_time()
            for tenant, changes in enumerate(batches):
                write(f"tenant-{tenant}", changes)
            cpu_seconds += time.process_time() - start
            peak = max(peak, disk_use(directory))

            if run % RUNS_PER_TABLE == 0:
                before, written = written, counter("io", "wchar")
                tables[run] = {
                    "written per update, KB": (written - before) / updates / 1000,
                    "CPU time per update, µs": 1e6 * cpu_seconds / updates,
                    "disk use, MB": disk_use(directory),
                    "peak of the disk, MB": peak,
                    "memory, MB": counter("status", "VmRSS") * 1024 / MEGABYTE,
                }
                cpu_seconds = 0
    return tables


@cache
def peer_store(directory: Path) -> consilience.Store:
    """Open the store of the second node, once in its process."""
    return consilience.open(directory / "peer")


def join(directory: Path, ticket: str) -> None:
    """Connect the second node, and wait for its first sync."""
    peer_store(directory).connect(listen=["/ip4/127.0.0.1/tcp/0"], mdns=False)
    peer_store(directory).join(ticket)
    peer_store(directory).wait_in_sync(600)


def leave(directory: Path) -> int:
    """Close the second node, and return the number of episodes in one of its beliefs."""
    with peer_store(directory) as store:
        return len(store["tenant-0"]["belief-0"].episodes)


def measure_with_peer(episodes: int) -> Figures:
    """Return the cost of an update on two nodes, once each belief has this many episodes."""
    random = np.random.default_rng(1)
    tenants = [f"tenant-{tenant}" for tenant in range(PEER_TENANTS)]
    loaded_runs = episodes // EPISODES_PER_RUN
    with (
        scratch() as directory,
        consilience.open(directory / "store") as store,
        ProcessPoolExecutor(1, get_context("spawn")) as peer,
    ):
        for tenant in tenants:
            for first in range(1, loaded_runs + 1, 50):
                runs = range(first, min(first + 50, loaded_runs + 1))
                observe(store, tenant, [update for run in runs for update in batch(random, run)])
        store.connect(listen=["/ip4/127.0.0.1/tcp/0"], mdns=False)
        peer.submit(join, directory, store.invite()).result()

        def cpu_seconds() -> np.ndarray:
            return np.array([time.process_time(), peer.submit(time.process_time).result()])

        # Wait until both nodes have finished the background work of the load.
        start = np.zeros(2)
        while (cpu_seconds() - start).max() > 0.1:
            start = cpu_seconds()
            time.sleep(3)

        batches = [[batch(random, loaded_runs) for _ in tenants] for _ in range(RUNS_PER_TABLE)]
        start = cpu_seconds()
        for run_batches in batches:
            for tenant, changes in zip(tenants, run_batches, strict=True):
                observe(store, tenant, changes)
            time.sleep(PEER_RUN_INTERVAL)
        store.wait_in_sync(600)
        spent = 1e6 * (cpu_seconds() - start) / (RUNS_PER_TABLE * PEER_TENANTS * BELIEFS)

        received = peer.submit(leave, directory).result()
        assert received == episodes + RUNS_PER_TABLE * EPISODES_PER_RUN
    return {"on the writer, µs": spent[0], "on its peer, µs": spent[1]}


def disk_use(directory: Path) -> float:
    """Return the size of all files in megabytes, while compaction may be deleting some."""
    while True:
        try:
            return megabytes(path for path in directory.rglob("*") if path.is_file())
        except FileNotFoundError:
            continue


def main() -> None:
    """Print one table for every few runs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=400)
    runs = parser.parse_args().runs

    theirs = in_new_process(measure, sqlite, runs)
    for run, figures in in_new_process(measure, ours, runs).items():
        print_comparison(f"run {run}", figures, {"SQLite": theirs[run]})

    columns = {
        f"{size:,} episodes": in_new_process(measure_with_peer, size) for size in PEER_EPISODES
    }
    small, large = columns.values()
    columns["ratio"] = {label: large[label] / small[label] for label in small}
    print_table("CPU time per update", columns)


if __name__ == "__main__":
    main()
