"""Compares consilience with other embedded stores on 100,000 texts with vectors and metadata.

    python -m benches.storage.stores [TEXTS]

Each store runs in a process of its own, with one BLAS thread. Vectors have 384 dimensions. A
search finds the 10 nearest among the texts of all users, or of one user in 20 if it is filtered.
"""

import argparse
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Protocol

import chromadb
import lancedb
import numpy as np
from chromadb.config import Settings
from numpy.typing import NDArray

import consilience

from ..common.command import scratch
from ..common.measure import Figures, in_new_process, print_table, seconds, use_one_blas_thread

DIMENSIONS, BATCH, USERS, QUERIES, RESULTS = 384, 1_000, 20, 50, 10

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
            rows = self.database.execute("SELECT id, user FROM items")
            ids, users = (np.array(column) for column in zip(*rows, strict=True))
            vectors = self.vectors()
            vectors = vectors / np.linalg.norm(vectors, axis=1, keepdims=True)
            self.cache = ids, users, vectors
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
        return list(found["ids"][0])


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
        if first == 0:
            self.items = self.database.create_table("items", rows)
        else:
            self.items.add(rows)

    def vectors(self) -> Vectors:
        """Read all vectors."""
        column = self.items.to_arrow()["vector"].combine_chunks()
        return np.asarray(column.flatten().to_numpy()).reshape(-1, DIMENSIONS)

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


def run(database: Database, vectors: Vectors, queries: Vectors) -> Figures:
    """Write, read and search the vectors."""
    writing = sum(
        seconds(partial(database.add, first, vectors[first : first + BATCH]))
        for first in range(0, len(vectors), BATCH)
    )
    assert database.vectors().shape == vectors.shape
    reading = median(seconds(database.vectors) for _ in range(3))
    figures = {"write all, s": writing, "read all vectors, s": reading}

    for label, user in [("similar", None), ("filtered by user", "user-7")]:
        database.similar(queries[0], user)
        found, times = 0, []
        chosen = [number for number in range(len(vectors)) if user in (None, user_of(number))]
        for query in queries:
            start = time.perf_counter()
            ids = database.similar(query, user)
            times.append(time.perf_counter() - start)
            best = np.argsort(-(vectors[chosen] @ query))[:RESULTS]
            found += len({str(chosen[each]) for each in best} & set(ids))
        figures[f"{label}, ms"] = 1000 * median(times)
        figures[f"{label}, recall, %"] = 100 * found / RESULTS / len(queries)
    return figures


def measure(name: str, count: int) -> Figures:
    """Measure one store."""
    random = np.random.default_rng(1)
    # Real embeddings are clustered too.
    centers = random.standard_normal((200, DIMENSIONS), dtype=np.float32)

    def generate(count: int) -> Vectors:
        noise = random.standard_normal((count, DIMENSIONS), dtype=np.float32)
        vectors: Vectors = centers[random.integers(0, len(centers), count)] + noise
        vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
        return vectors

    with scratch() as directory, opened(name, directory) as database:
        return run(database, generate(count), generate(QUERIES))


def main() -> None:
    """Print one column for each store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("texts", nargs="?", type=int, default=100_000)
    count = parser.parse_args().texts
    use_one_blas_thread()

    names = ["consilience", "SQLite with numpy", "Chroma", "LanceDB"]
    print_table(f"{count:,} texts", {name: in_new_process(measure, name, count) for name in names})


if __name__ == "__main__":
    main()
