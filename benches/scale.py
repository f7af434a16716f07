"""Measures how loading and the first sync scale from 100,000 to 1,000,000 short texts.

Usage: `python benches/scale.py BINARY [NEW_BINARY]`. Both must be release builds. The builds take
turns, and all nodes listen only on the loopback interface. Needs 4 GB in the temporary directory.
"""

import json
import os
import random
import shutil
import string
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from versions import Node, new_node

SIZES = (100_000, 1_000_000)
ROUNDS = 3
VOCABULARY = 20_000
# With its pattern id and episode id, a text has about 200 bytes.
WORDS_PER_TEXT = 26
MEGABYTE = 1_000_000
# The unit of `ru_maxrss` in bytes.
RSS_UNIT = 1 if sys.platform == "darwin" else 1024

# The result of one round, by the label of its row.
Figures = dict[str, float]


def write_observations(path: Path, count: int) -> None:
    """Write the same pseudorandom texts in every run."""
    generator = random.Random(1)
    words = [
        "".join(generator.choices(string.ascii_lowercase, k=generator.randint(3, 9)))
        for _ in range(VOCABULARY)
    ]
    with path.open("w") as file:
        for number in range(count):
            text = " ".join(generator.choices(words, k=WORDS_PER_TEXT))
            fields = {"pattern": f"note-{number:07}", "episodes": [f"e{number}"], "confidence": 0.5}
            print(json.dumps(fields | {"text": text}), file=file)


def peak_megabytes(process: subprocess.Popen[bytes]) -> float:
    """Wait for a process to succeed, and return its peak resident memory."""
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode != 0:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return usage.ru_maxrss * RSS_UNIT / MEGABYTE


def files(node: Node) -> list[Path]:
    """Return the regular files of a store."""
    return [path for path in node.store.rglob("*") if path.is_file()]


def measure_load(node: Node, observations: Path) -> Figures:
    """Measure a load into an empty store, until the process has exited."""
    command = node.command("load", "--as-observations", str(observations))
    start = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        memory = peak_megabytes(process)
    return {
        "load, s": time.perf_counter() - start,
        "peak memory of the load, MB": memory,
        "size on disk, MB": sum(path.stat().st_size for path in files(node)) / MEGABYTE,
    }


def measure_copy(node: Node, parent: Path) -> Figures:
    """Measure a durable copy of the files of a store, the baseline for a sync."""
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        start = time.perf_counter()
        for number, path in enumerate(files(node)):
            with path.open("rb") as source, Path(directory, str(number)).open("wb") as copy:
                shutil.copyfileobj(source, copy)
                copy.flush()
                os.fsync(copy.fileno())
        return {"copying the files, s": time.perf_counter() - start}


def measure_sync(source: Node, target: Node) -> Figures:
    """Measure how long an empty node takes to receive all patterns, and then to exit."""
    # Without a search index, the source would build one during the sync, on the same cores.
    source.run("citing", "e0")
    command = target.command("serve", "--no-mdns", "--listen", "/ip4/127.0.0.1/tcp/0")
    with (
        source.serve(),
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process,
    ):
        try:
            assert process.stdout is not None
            process.stdout.readline()
            # This waits until the source has built its Merkle tree.
            root = source.run("root")

            start = time.perf_counter()
            target.run("join", json.loads(source.run("invite"))["ticket"])
            target.run("wait", "--timeout", "3600")
            synced = time.perf_counter()
            assert target.run("root") == root
        finally:
            process.terminate()
        memory = peak_megabytes(process)
        return {
            "first sync, s": synced - start,
            "exit after the sync, s": time.perf_counter() - synced,
            "peak memory of the new node, MB": memory,
        }


def measure(binary: str, observations: Path) -> Figures:
    """Run one round with one build."""
    with tempfile.TemporaryDirectory(dir=observations.parent) as directory:
        parent = Path(directory)
        source, target = new_node(binary, parent), new_node(binary, parent)
        figures = measure_load(source, observations)
        return figures | measure_copy(source, parent) | measure_sync(source, target)


def medians(binaries: list[str], size: int) -> list[Figures]:
    """Return the median results of each build."""
    with tempfile.TemporaryDirectory() as directory:
        observations = Path(directory, "observations.jsonl")
        write_observations(observations, size)
        rounds = [[measure(binary, observations) for binary in binaries] for _ in range(ROUNDS)]
    return [
        {label: median(figures[label] for figures in build) for label in build[0]}
        for build in zip(*rounds, strict=True)
    ]


def main() -> None:
    """Print a table with the median results, their growth, and the ratio of the two builds."""
    binaries = sys.argv[1:]
    if len(binaries) not in (1, 2):
        sys.exit(__doc__)

    small, large = (medians(binaries, size) for size in SIZES)
    is_comparison = len(binaries) == 2
    builds = ["old, ", "new, "] if is_comparison else [""]
    columns = [f"{size:,}" for size in SIZES] + ["growth"]
    header = [build + column for build in builds for column in columns]
    if is_comparison:
        header.append(f"new / old, {SIZES[1]:,}")

    print(f"| | {' | '.join(header)} |\n|---|{'---:|' * len(header)}")
    for label in small[0]:
        digits = 0 if label.endswith("MB") else 2
        cells = []
        for few, many in zip(small, large, strict=True):
            cells += [f"{figures[label]:,.{digits}f}" for figures in (few, many)]
            cells.append(f"{many[label] / few[label]:.1f}")
        if is_comparison:
            cells.append(f"{large[1][label] / large[0][label]:.2f}")
        print(f"| {label} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
