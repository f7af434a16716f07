"""Compares vector search with faiss, numpy and usearch, on synthetic and real embeddings.

    pip install ./src/python numpy faiss-cpu usearch sentence-transformers
    python benches/vectors.py locomo10.json

The argument is the LoCoMo data set (see `questions.py`), or a JSON list of texts. Embedding 100,000
texts would take an hour, so each real row is the mean of the embeddings of two random texts. The
queries are embeddings of other texts. Without the argument, only synthetic data is used.
"""

import os

# Idle BLAS threads spin, and would slow down the other contestants. One query uses one thread in
# faiss and usearch anyway.
os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"

import argparse
import hashlib
import json
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import faiss
import numpy as np
from numpy.typing import NDArray

import consilience

COUNT, DIMENSIONS, QUERIES, RESULTS, BATCH = 100_000, 384, 100, 10, 1_000
# Each model, and the prefix that it expects.
MODELS = {"intfloat/e5-small-v2": "query: ", "sentence-transformers/all-MiniLM-L6-v2": ""}
# A filter selects one row in this many.
FILTERS = (1_000, 20, 2)
# A range selects this many rows.
RANGES = (100, 90_000)
CACHE = Path(__file__).parent.parent / "target/embeddings"

Vectors = NDArray[np.float32]
Search = Callable[[Vectors], set[int]]


def unit(vectors: NDArray[np.floating]) -> Vectors:
    """Scale each vector to length 1."""
    return (vectors / np.linalg.norm(vectors, axis=-1, keepdims=True)).astype(np.float32)


def synthetic(shared: float) -> tuple[Vectors, Vectors]:
    """Return rows and queries in 200 clusters. Unrelated ones have a cosine of about `shared`."""
    random = np.random.default_rng(1)
    centers = unit(random.standard_normal((200, DIMENSIONS)))
    common = unit(random.standard_normal(DIMENSIONS))
    noise = unit(random.standard_normal((COUNT + QUERIES, DIMENSIONS)))
    own = unit(centers[random.integers(len(centers), size=len(noise))] + noise)
    vectors = unit(shared**0.5 * common + (1 - shared) ** 0.5 * own)
    return vectors[:COUNT], vectors[COUNT:]


def read_texts(path: Path) -> list[str]:
    """Read a list of texts, or the turns of the LoCoMo conversations."""
    texts = []
    for item in json.loads(path.read_text()):
        if isinstance(item, str):
            texts.append(item)
            continue
        for session in item["conversation"].values():
            if isinstance(session, list):
                texts += [f"{turn['speaker']}: {turn['text']}" for turn in session]
    return texts


def real(model: str, texts: list[str]) -> tuple[Vectors, Vectors]:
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
    first, second = random.integers(len(others), size=(2, COUNT))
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
    for first in range(0, COUNT, BATCH):
        space.observe_all(
            consilience.Observation(
                str(number),
                embedding=rows[number],
                metadata={"row": number} | {f"of{size}": number % size for size in FILTERS},
            )
            for number in range(first, first + BATCH)
        )


def recall(results: list[set[int]], exact: list[set[int]]) -> float:
    """Return the fraction of the exact results that were found."""
    return sum(len(a & b) for a, b in zip(results, exact, strict=True)) / RESULTS / len(exact)


def measure(space: consilience.Space, rows: Vectors, queries: Vectors) -> Iterator[str]:
    """Yield the cells of one table row, apart from the approximate index."""

    def ours(condition: dict[str, Any] | None, selected: NDArray[np.bool_]) -> float:
        def search(query: Vectors) -> set[int]:
            return {int(hit.id) for hit, _ in space.similar(query, RESULTS, filter=condition)}

        each, results = run(search, queries)
        for query, found in zip(queries[:10], results, strict=False):
            cosines = np.where(selected, rows @ query, -2)
            best = np.sort(cosines)[-RESULTS:]
            assert np.allclose(np.sort(cosines[list(found)]), best, atol=1e-5), "not exact"
        return each

    numbers = np.arange(COUNT)
    flat = faiss.IndexFlatIP(DIMENSIONS)
    flat.add(rows)
    own = ours(None, numbers >= 0)
    plain, _ = run(lambda query: set(scan(rows, query).tolist()), queries)
    peer, _ = run(lambda query: set(flat.search(query[None], RESULTS)[1][0].tolist()), queries)
    yield from (f"{own:.1f} ms", f"{own / peer:.2f}", f"{own / plain:.2f}")

    for size in FILTERS:
        yield f"{ours({f'of{size}': 1}, numbers % size == 1) / plain:.2f}"
    for end in RANGES:
        yield f"{ours({'row': {'$lt': end}}, numbers < end) / plain:.2f}"

    field = numbers % FILTERS[0]
    masked, _ = run(lambda query: set(scan(rows[field == 1], query).tolist()), queries)
    yield f"{ours({f'of{FILTERS[0]}': 1}, field == 1) / masked:.1f}"


def measure_hnsw(rows: Vectors, queries: Vectors) -> str:
    """Return the query time, recall and build time of usearch, an approximate index."""
    from usearch.index import Index

    start = time.perf_counter()
    index = Index(ndim=DIMENSIONS, metric="ip", dtype="f32")
    index.add(np.arange(COUNT), rows)
    building = time.perf_counter() - start

    each, results = run(lambda query: set(index.search(query, RESULTS).keys.tolist()), queries)
    found = recall(results, [set(scan(rows, query).tolist()) for query in queries])
    return f"{each:.1f} ms, recall {found:.0%}, built in {building:.0f} s"


def main() -> None:
    """Print one row for each kind of data. Ratios are our time divided by the other one's."""
    parser = argparse.ArgumentParser(description="Compares vector search with other libraries.")
    parser.add_argument("texts", type=Path, nargs="?")
    parser.add_argument("--hnsw", action="store_true", help="also build an index with usearch")
    arguments = parser.parse_args()

    data: dict[str, Callable[[], tuple[Vectors, Vectors]]] = {
        "synthetic, spread": lambda: synthetic(0.0),
        "synthetic, narrow": lambda: synthetic(0.8),
        "all equal": lambda: synthetic(1.0),
    }
    if arguments.texts:
        texts = read_texts(arguments.texts)
        data |= {model.split("/")[1]: partial(real, model, texts) for model in MODELS}

    columns = ["`similar`", "to faiss", "to numpy"]
    columns += [f"{100 / size:g}% filter" for size in FILTERS]
    columns += [f"{100 * end / COUNT:g}% range" for end in RANGES]
    columns += [f"{100 / FILTERS[0]:g}% filter, to numpy with a mask"]
    columns += ["usearch"] * arguments.hnsw
    print("| data |", " | ".join(columns), "|\n|---|" + "---:|" * len(columns))
    for name, make in data.items():
        rows, queries = make()
        with (
            tempfile.TemporaryDirectory() as folder,
            consilience.open(folder, connect=False) as store,
        ):
            load(store["items"], rows)
            cells = list(measure(store["items"], rows, queries))
        if arguments.hnsw:
            cells.append(measure_hnsw(rows, queries))
        print(f"| {name} |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()
