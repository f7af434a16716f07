"""Measures how the cost of an engine's updates grows with the age of the store, beside SQLite.

    python -m benches.engram.tenants [--runs RUNS]

100 tenants have 20 beliefs of 768 dimensions each. Every run gives each belief two more episodes
and a new confidence, in one durable batch for each tenant. Needs Linux.
"""

import argparse
import sqlite3
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np

import consilience

from ..common.command import megabytes, scratch
from ..common.measure import MEGABYTE, Figures, in_new_process, print_comparison

TENANTS, BELIEFS, DIMENSIONS, EPISODES_PER_RUN = 100, 20, 768, 2
# Each table has the mean cost of this many runs.
RUNS_PER_TABLE = 40


class Update(NamedTuple):
    """The change to one belief. Only the first run has an embedding."""

    belief: str
    episodes: list[str]
    confidence: float
    embedding: list[float] | None


Write = Callable[[str, list[Update]], None]
Contestant = Callable[[Path], AbstractContextManager[Write]]


@contextmanager
def ours(directory: Path) -> Iterator[Write]:
    """Keep each tenant in a space of its own."""
    with consilience.open(directory / "store") as store:

        def write(tenant: str, updates: list[Update]) -> None:
            store[tenant].observe_all(
                {
                    "id": update.belief,
                    "episodes": update.episodes,
                    "confidence": update.confidence,
                    "embedding": update.embedding,
                }
                for update in updates
            )

        yield write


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
    random = np.random.default_rng(1)
    updates = RUNS_PER_TABLE * TENANTS * BELIEFS
    tables = {}
    with scratch() as directory, contestant(directory) as write:
        written, cpu_seconds = counter("io", "wchar"), 0.0
        for run in range(1, runs + 1):
            batches = [batch(random, run) for _ in range(TENANTS)]
            start = time.process_time()
            for tenant, changes in enumerate(batches):
                write(f"tenant-{tenant}", changes)
            cpu_seconds += time.process_time() - start

            if run % RUNS_PER_TABLE == 0:
                before, written = written, counter("io", "wchar")
                tables[run] = {
                    "written per update, KB": (written - before) / updates / 1000,
                    "CPU time per update, µs": 1e6 * cpu_seconds / updates,
                    "disk use, MB": disk_use(directory),
                    "memory, MB": counter("status", "VmRSS") * 1024 / MEGABYTE,
                }
                cpu_seconds = 0
    return tables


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


if __name__ == "__main__":
    main()
