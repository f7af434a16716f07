"""Compares Python with Rust on batched writes and vector search: 100,000 patterns, 384 dimensions.

Install the package first: `pip install ./src/python numpy`.
"""

import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median

import numpy as np

import consilience

PATTERNS, DIMENSIONS, BATCH, QUERIES, RUNS = 100_000, 384, 1_000, 100, 5


def run_python(vectors: np.ndarray, folder: str) -> tuple[float, float]:
    """Return the total write time and the median search time, in seconds."""
    with consilience.open(folder, connect=False) as store:
        space = store["default"]
        start = time.perf_counter()
        for first in range(0, PATTERNS, BATCH):
            space.observe_all(
                consilience.Observation(
                    f"pattern-{number}",
                    episodes=[f"episode-{number}"],
                    embedding=vectors[number],
                    confidence=0.5,
                )
                for number in range(first, first + BATCH)
            )
        writing = time.perf_counter() - start
        space.similar(vectors[0], 10)
        times = []
        for vector in vectors[:QUERIES]:
            start = time.perf_counter()
            assert len(space.similar(vector, 10)) == 10
            times.append(time.perf_counter() - start)
        return writing, median(times)


def run_rust(file: Path, folder: str) -> tuple[float, float]:
    """Run the same workload in Rust."""
    command = ["cargo", "bench", "--quiet", "-p", "benches", "--bench", "bulk", "--", file, folder]
    writing, search = subprocess.check_output(command, text=True).split()
    return float(writing), float(search)


def main() -> None:
    """Print the medians of several runs, alternating between Python and Rust."""
    vectors = np.random.default_rng(1).standard_normal((PATTERNS, DIMENSIONS), dtype=np.float32)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "vectors"
        vectors.tofile(file)
        runs = []
        for number in range(RUNS):
            python = run_python(vectors, f"{folder}/python-{number}")
            runs.append((python, run_rust(file, f"{folder}/rust-{number}")))
    for what, column in [("writing", 0), ("a search", 1)]:
        python, rust = (median(run[side][column] for run in runs) for side in (0, 1))
        ratios = [python[column] / rust[column] for python, rust in runs]
        print(
            f"{what}: Python {python * 1000:,.1f} ms, Rust {rust * 1000:,.1f} ms, "
            f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        )


if __name__ == "__main__":
    main()
