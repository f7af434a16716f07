"""Compares vector search with faiss, numpy and usearch, on synthetic and real embeddings.

    python -m benches.search.vectors [VECTORS] [--locomo locomo10.json]

`--locomo` adds real embeddings, and needs sentence-transformers. Embedding 100,000 texts would take
an hour, so each real row is the mean of the embeddings of two random turns. The queries are
embeddings of other turns.
"""

import argparse
import hashlib
import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import faiss
import numpy as np
from numpy.typing import NDArray
from usearch.index import Index

import consilience

from ..common.command import ROOT, scratch
from ..common.datasets import read_locomo
from ..common.measure import Figures, in_new_process, print_comparison, use_one_blas_thread

DIMENSIONS, QUERIES, RESULTS, BATCH = 384, 100, 10, 1_000
# Each model, and the prefix that it expects.
MODELS = {"intfloat/e5-small-v2": "query: ", "sentence-transformers/all-MiniLM-L6-v2": ""}
# A filter selects one row in this many.
FILTERS = (1_000, 20, 2)
# A range selects this fraction of the rows.
RANGES = (0.001, 0.9)
CACHE = ROOT / "target/embeddings"

Vectors = NDArray[np.float32]
Search = Callable[[Vectors], set[int]]


def unit(vectors: NDArray[np.floating]) -> Vectors:
    """Scale each vector to length 1."""
    return np.asarray(vectors / np.linalg.norm(vectors, axis=-1, keepdims=True), np.float32)


def synthetic(shared: float, count: int) -> tuple[Vectors, Vectors]:
    """Return rows and queries in 200 clusters. Unrelated ones have a cosine of about `shared`."""
    random = np.random.default_rng(1)
    centers = unit(random.standard_normal((200, DIMENSIONS)))
    common = unit(random.standard_normal(DIMENSIONS))
    noise = unit(random.standard_normal((count + QUERIES, DIMENSIONS)))
    own = unit(centers[random.integers(len(centers), size=len(noise))] + noise)
    vectors = unit(shared**0.5 * common + (1 - shared) ** 0.5 * own)
    return vectors[:count], vectors[count:]


def real(model: str, texts: list[str], count: int) -> tuple[Vectors, Vectors]:
    """Return rows and queries from the embeddings of a model, which are cached."""
    name = hashlib.sha256(json.dumps([model, texts]).encode()).hexdigest()[:16]
    file = CACHE / f"{name}.npy"
    if not file.exists():
        from sentence_transformers import SentenceTransformer

        CACHE.mkdir(parents=True, exist_ok=True)
        np.save(file, SentenceTransformer(model).encode([MODELS[model] + text for text in texts]))

    random = np.random.default_rng(1)
    embeddings = unit(random.permutation(np.load(file)))
    queries, others = embeddings[:QUERIES], embeddings[QUERIES:]
    first, second = random.integers(len(others), size=(2, count))
    return unit(others[first] + others[second]), queries


def run(search: Search, queries: Vectors) -> tuple[float, list[set[int]]]:
    """Return the median time of a query in milliseconds, and the results."""
    search(queries[0])
    times, results = [], []
    for query in queries:
        start = time.perf_counter()
        results.append(search(query))
        times.append(time.perf_counter() - start)
    return 1000 * median(times), results


def scan(rows: Vectors, query: Vectors) -> NDArray[np.intp]:
    """Return the positions of the most similar rows."""
    return np.argpartition(rows @ query, -RESULTS)[-RESULTS:]


def load(space: consilience.Space, rows: Vectors) -> None:
    """Store the rows, with one metadata field for each filter."""
    for first in range(0, len(rows), BATCH):
        space.observe_all(
            consilience.Observation(
                str(number),
                embedding=rows[number],
                metadata={"row": number} | {f"of{size}": number % size for size in FILTERS},
            )
            for number in range(first, min(first + BATCH, len(rows)))
        )


def recall(results: list[set[int]], exact: list[set[int]]) -> float:
    """Return the fraction of the exact results that were found."""
    return sum(len(a & b) for a, b in zip(results, exact, strict=True)) / RESULTS / len(exact)


def measure_exact(space: consilience.Space, rows: Vectors, queries: Vectors) -> dict[str, Figures]:
    """Return the times of the exact searches, by library."""

    def ours(condition: dict[str, Any] | None, selected: NDArray[np.bool_]) -> float:
        def search(query: Vectors) -> set[int]:
            return {int(hit.id) for hit, _ in space.similar(query, RESULTS, filter=condition)}

        each, results = run(search, queries)
        for query, found in zip(queries[:10], results, strict=False):
            cosines = np.where(selected, rows @ query, -2)
            best = np.sort(cosines)[-RESULTS:]
            assert np.allclose(np.sort(cosines[list(found)]), best, atol=1e-5), "not exact"
        return each

    numbers = np.arange(len(rows))
    flat = faiss.IndexFlatIP(DIMENSIONS)
    flat.add(rows)
    own = {"exact": ours(None, numbers >= 0)}
    plain, _ = run(lambda query: set(scan(rows, query).tolist()), queries)
    peer, _ = run(lambda query: set(flat.search(query[None], RESULTS)[1][0].tolist()), queries)

    for size in FILTERS:
        own[f"{100 / size:g}% filter"] = ours({f"of{size}": 1}, numbers % size == 1)
    for fraction in RANGES:
        end = round(fraction * len(rows))
        own[f"{100 * fraction:g}% range"] = ours({"row": {"$lt": end}}, numbers < end)
    scans = dict.fromkeys(own, plain)

    field, label = numbers % FILTERS[0], f"{100 / FILTERS[0]:g}% filter, applied first"
    scans[label], _ = run(lambda query: set(scan(rows[field == 1], query).tolist()), queries)
    own[label] = ours({f"of{FILTERS[0]}": 1}, field == 1)
    return {"consilience": own, "faiss": {"exact": peer}, "numpy": scans}


def measure_hnsw(rows: Vectors, queries: Vectors) -> Figures:
    """Return the query time, recall and build time of usearch, an approximate index."""
    start = time.perf_counter()
    index = Index(ndim=DIMENSIONS, metric="ip", dtype="f32")
    index.add(np.arange(len(rows)), rows)
    building = time.perf_counter() - start

    each, results = run(lambda query: set(index.search(query, RESULTS).keys.tolist()), queries)
    found = recall(results, [set(scan(rows, query).tolist()) for query in queries])
    return {"approximate allowed": each, "recall, %": 100 * found, "index build, s": building}


def compare(name: str, make: Callable[[int], tuple[Vectors, Vectors]], count: int) -> None:
    """Print the table for one kind of data."""
    rows, queries = make(count)
    with scratch() as directory, consilience.open(directory, connect=False) as store:
        load(store["items"], rows)
        peers = measure_exact(store["items"], rows, queries)
    ours = peers.pop("consilience")

    # Recall has no meaning if all rows tie.
    if (rows != rows[0]).any():
        ours["approximate allowed"] = ours["exact"]
        peers["usearch"] = measure_hnsw(rows, queries)
    print_comparison(f"{name}, ms", ours, peers)


def main() -> None:
    """Print one table for each kind of data."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("vectors", nargs="?", type=int, default=100_000, help="at least 10,000")
    parser.add_argument("--locomo", type=Path)
    options = parser.parse_args()
    # One query uses one thread in faiss and usearch anyway.
    use_one_blas_thread()

    data = {
        "spread": partial(synthetic, 0.0),
        "narrow": partial(synthetic, 0.8),
        "all equal": partial(synthetic, 1.0),
    }
    if options.locomo:
        texts = [text for turns, _ in read_locomo(options.locomo) for text in turns.values()]
        data |= {model: partial(real, model, texts) for model in MODELS}
    for name, make in data.items():
        in_new_process(compare, name, make, options.vectors)


if __name__ == "__main__":
    main()
