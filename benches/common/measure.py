"""Timers, and the Markdown tables that the benchmarks print."""

import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import median
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

Figures = dict[str, float]
"""One column of a table. Each key is the label of a row, and ends with its unit."""

MEGABYTE = 1e6


def seconds(call: Callable[[], object], clock: Callable[[], float] = time.perf_counter) -> float:
    """Return how long a call takes."""
    start = clock()
    call()
    return clock() - start


def in_new_process(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function in a new process, so that its threads and memory affect nothing else."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(function, *args, **kwargs).result()


def use_one_blas_thread() -> None:
    """Limit BLAS in new processes. Its idle threads spin, and would slow down other contestants."""
    os.environ["OPENBLAS_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"] = "1"


def medians(rounds: list[Figures]) -> Figures:
    """Return the median of each figure."""
    return {label: median(figures[label] for figures in rounds) for label in rounds[0]}


def print_table(title: str, columns: Mapping[str, Figures]) -> None:
    """Print the columns side by side. A column need not have every row."""
    print(f"| {title} | {' | '.join(columns)} |\n|---|{'---:|' * len(columns)}")
    for label in dict.fromkeys(label for column in columns.values() for label in column):
        cells = [rounded(column[label]) if label in column else "" for column in columns.values()]
        print(f"| {label} | {' | '.join(cells)} |")
    print(flush=True)


def print_comparison(title: str, ours: Figures, peers: Mapping[str, Figures]) -> None:
    """Print our costs, those of the peers, and the ratio of ours to the lowest of theirs."""
    ratios = {}
    for label, cost in ours.items():
        if lowest := min((peer[label] for peer in peers.values() if label in peer), default=0):
            ratios[label] = cost / lowest
    print_table(title, {"consilience": ours, **peers, "ratio": ratios})


def rounded(value: float) -> str:
    """Format a value with about three significant digits."""
    return f"{value:,.0f}" if value >= 100 else f"{value:#.3g}".rstrip(".")
