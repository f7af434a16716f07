"""Compares consilience with other embedded stores on 100,000 texts with vectors and metadata.

Install them first: `pip install ./src/python numpy chromadb lancedb`.

Each store runs in a process of its own, and BLAS uses one thread, because idle threads of one
contestant would slow down the next.
"""

import os

os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"

import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Protocol

import chromadb
import lancedb
import numpy as np
from chromadb.config import Settings
from numpy.typing import NDArray

import consilience

COUNT, DIMENSIONS, BATCH, USERS, QUERIES, RESULTS = 100_000, 384, 1_000, 20, 50, 10

Vectors = NDArray[np.float32]


class Database(Protocol):
    """A store under test. Each item has an id, a text, a vector and a user."""

    def add(self, first: int, vectors: Vectors) -> None:
        """Write one item per vector, numbered from `first`."""

    def vectors(self) -> Vectors:
        """Read all vectors."""

    def similar(self, vector: Vectors, user: str | None) -> list[str]:
        """Return the ids of the most similar items, optionally filtered by user."""


def user_of(number: int) -> str:
    """Return the user who owns an item."""
    return f"user-{number % USERS}"


class Consilience:
    """consilience, through its Python package."""

    def __init__(self, store: consilience.Store) -> None:
        """Use a new space."""
        self.space = store["items"]

    def add(self, first: int, vectors: Vectors) -> None:
        """Write one item per vector, numbered from `first`."""
        numbers = range(first, first + len(vectors))
        self.space.observe_columns(
            [f"{number}" for number in numbers],
            texts=[f"This is text {number}." for number in numbers],
            metadata=[{"user": user_of(number)} for number in numbers],
            embeddings=vectors,
        )

    def vectors(self) -> Vectors:
        """Read all vectors."""
        return self.space.vectors()[1]

    def similar(self, vector: Vectors, user: str | None) -> list[str]:
        """Return the ids of the most similar items, optionally filtered by user."""
        metadata = {"user": user} if user else None
        return [found.id for found, _ in self.space.similar(vector, RESULTS, metadata=metadata)]


class Sqlite:
    """SQLite with an in-memory matrix for searches, a common setup."""

    def __init__(self, folder: Path) -> None:
        """Create a database that is durable after each transaction."""
        self.database = sqlite3.connect(folder / "items.db")
        self.database.execute("PRAGMA journal_mode=WAL")
        self.database.execute("PRAGMA synchronous=FULL")
        self.database.execute(
            "CREATE TABLE items (id TEXT PRIMARY KEY, text TEXT, user TEXT, vector BLOB)"
        )
        self.cache: tuple[NDArray[np.str_], NDArray[np.str_], Vectors] | None = None

    def add(self, first: int, vectors: Vectors) -> None:
        """Write one item per vector, numbered from `first`."""
        rows = (
            (f"{number}", f"This is text {number}.", user_of(number), vector.tobytes())
            for number, vector in enumerate(vectors, first)
        )
        with self.database:
            self.database.executemany("INSERT INTO items VALUES (?, ?, ?, ?)", rows)

    def vectors(self) -> Vectors:
        """Read all vectors."""
        rows = self.database.execute("SELECT vector FROM items")
        values = np.frombuffer(b"".join(row[0] for row in rows), dtype=np.float32)
        return values.reshape(-1, DIMENSIONS)

    def similar(self, vector: Vectors, user: str | None) -> list[str]:
        """Return the ids of the most similar items, optionally filtered by user."""
        if self.cache is None:
            ids, users = zip(*self.database.execute("SELECT id, user FROM items"), strict=True)
            vectors = self.vectors()
            vectors = vectors / np.linalg.norm(vectors, axis=1, keepdims=True)
            self.cache = np.array(ids), np.array(users), vectors
        ids, users, vectors = self.cache
        if user:
            ids, vectors = ids[users == user], vectors[users == user]
        scores = vectors @ vector
        best = np.argpartition(scores, -RESULTS)[-RESULTS:]
        return [str(id) for id in ids[best[np.argsort(-scores[best])]]]


class Chroma:
    """Chroma, with an approximate index."""

    def __init__(self, folder: Path) -> None:
        """Create a collection."""
        settings = Settings(anonymized_telemetry=False)
        client = chromadb.PersistentClient(str(folder), settings)
        self.items = client.create_collection("items", metadata={"hnsw:space": "cosine"})

    def add(self, first: int, vectors: Vectors) -> None:
        """Write one item per vector, numbered from `first`."""
        numbers = range(first, first + len(vectors))
        self.items.add(
            ids=[f"{number}" for number in numbers],
            documents=[f"This is text {number}." for number in numbers],
            metadatas=[{"user": user_of(number)} for number in numbers],
            embeddings=vectors,
        )

    def vectors(self) -> Vectors:
        """Read all vectors."""
        found = self.items.get(include=["embeddings"])["embeddings"]
        return np.asarray(found, dtype=np.float32)

    def similar(self, vector: Vectors, user: str | None) -> list[str]:
        """Return the ids of the most similar items, optionally filtered by user."""
        where = {"user": user} if user else None
        found = self.items.query(vector, n_results=RESULTS, where=where, include=[])
        return found["ids"][0]


class Lance:
    """LanceDB, without an index."""

    def __init__(self, folder: Path) -> None:
        """Open a database."""
        self.database = lancedb.connect(folder)

    def add(self, first: int, vectors: Vectors) -> None:
        """Write one item per vector, numbered from `first`."""
        rows = [
            {
                "id": f"{number}",
                "text": f"This is text {number}.",
                "user": user_of(number),
                "vector": vector,
            }
            for number, vector in enumerate(vectors, first)
        ]
        if first:
            self.items.add(rows)
        else:
            self.items = self.database.create_table("items", rows)

    def vectors(self) -> Vectors:
        """Read all vectors."""
        column = self.items.to_arrow()["vector"].combine_chunks()
        return column.flatten().to_numpy().reshape(-1, DIMENSIONS)

    def similar(self, vector: Vectors, user: str | None) -> list[str]:
        """Return the ids of the most similar items, optionally filtered by user."""
        query = (
            self.items.search(vector)
            .distance_type("cosine")
            .limit(RESULTS)
            .select(["id", "_distance"])
        )
        query = query.where(f"user = '{user}'", prefilter=True) if user else query
        return [found["id"] for found in query.to_list()]


@contextmanager
def opened(name: str, folder: Path) -> Iterator[Database]:
    """Open a new store."""
    match name:
        case "consilience":
            with consilience.open(folder, connect=False) as store:
                yield Consilience(store)
        case "SQLite with numpy":
            yield Sqlite(folder)
        case "Chroma":
            yield Chroma(folder)
        case "LanceDB":
            yield Lance(folder)


def seconds(call: Callable[[], object]) -> float:
    """Return how long a call takes."""
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


def run(name: str, folder: Path, vectors: Vectors, queries: Vectors) -> list[str]:
    """Measure one store, and return its table row."""
    with opened(name, folder) as database:
        writing = sum(
            seconds(lambda: database.add(first, vectors[first : first + BATCH]))  # noqa: B023
            for first in range(0, COUNT, BATCH)
        )
        reading = median(seconds(database.vectors) for _ in range(5))
        assert database.vectors().shape == vectors.shape
        row = [f"{writing:.2f} s", f"{reading:.2f} s"]
        for user in [None, "user-7"]:
            database.similar(queries[0], user)
            found, times = 0, []
            chosen = [number for number in range(COUNT) if user in (None, user_of(number))]
            for query in queries:
                start = time.perf_counter()
                ids = database.similar(query, user)
                times.append(time.perf_counter() - start)
                best = np.argsort(-(vectors[chosen] @ query))[:RESULTS]
                found += len({str(chosen[each]) for each in best} & set(ids))
            recall = 100 * found / RESULTS / len(queries)
            row += [f"{median(times) * 1000:.1f} ms", f"{recall:.0f} %"]
        return row


def print_row(name: str) -> None:
    """Measure one store, and print its table row."""
    random = np.random.default_rng(1)
    # Real embeddings are clustered too.
    centers = random.standard_normal((200, DIMENSIONS), dtype=np.float32)

    def generate(count: int) -> Vectors:
        noise = random.standard_normal((count, DIMENSIONS), dtype=np.float32)
        vectors = centers[random.integers(0, len(centers), count)] + noise
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    vectors, queries = generate(COUNT), generate(QUERIES)
    with tempfile.TemporaryDirectory() as folder:
        row = run(name, Path(folder), vectors, queries)
        print("|", " | ".join([name, *row]), "|", flush=True)


def main() -> None:
    """Print a table, or only the row of the store in the first argument."""
    if len(sys.argv) > 1:
        print_row(sys.argv[1])
        return

    print("| | write all | read all vectors | similar | recall | filtered by user | recall |")
    print("|---|---:|---:|---:|---:|---:|---:|", flush=True)
    for name in ["consilience", "SQLite with numpy", "Chroma", "LanceDB"]:
        subprocess.run([sys.executable, __file__, name], check=True)


if __name__ == "__main__":
    main()
