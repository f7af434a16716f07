"""Loads texts into an empty store, and syncs them to a new node over loopback.

    python -m benches.sync.initial [TEXTS...] [--beam BEAM/chats/100K]

Each text has about 180 bytes of random words. `--beam` adds real chat messages, to show what
compression saves: the log holds the same events as the sync sends, uncompressed. Copying the files
is faster, but a node does not trust another node's index. Needs 4 GB in the temporary directory.
"""

import argparse
import os
import random
import shutil
import string
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from ..common.command import (
    ask,
    command,
    hide_model,
    megabytes,
    run,
    scratch,
    serve,
    wait,
    write_lines,
)
from ..common.datasets import read_beam
from ..common.measure import Figures, print_table

VOCABULARY = 20_000
# With its pattern id and episode id, a text has about 200 bytes.
WORDS_PER_TEXT = 26
# The limit of a pattern's text.
MAX_TEXT_BYTES = 64 * 1024


def random_texts(count: int) -> Iterator[str]:
    """Yield the same pseudorandom texts in every run."""
    generator = random.Random(1)
    words = [
        "".join(generator.choices(string.ascii_lowercase, k=generator.randint(3, 9)))
        for _ in range(VOCABULARY)
    ]
    for _ in range(count):
        yield " ".join(generator.choices(words, k=WORDS_PER_TEXT))


def copy_seconds(files: list[Path]) -> float:
    """Measure a durable copy of the files of a store, the baseline for a sync."""
    with scratch() as directory:
        start = time.perf_counter()
        for number, path in enumerate(files):
            with path.open("rb") as source, (directory / str(number)).open("wb") as copy:
                shutil.copyfileobj(source, copy)
                copy.flush()
                os.fsync(copy.fileno())
        return time.perf_counter() - start


def measure_sync(source: Path, target: Path) -> Figures:
    """Measure how long an empty node takes to receive all patterns, and then to exit."""
    # Without a search index, the source would build one during the sync, on the same cores.
    run(command(source, "citing", "e0"))
    with serve(source), serve(target) as node:
        # This waits until the source has built its Merkle tree.
        root = ask(source, "root")
        log_bytes = ask(source, "status")["log_bytes"]

        start = time.perf_counter()
        run(command(target, "join", ask(source, "invite")["ticket"]))
        run(command(target, "wait", "--timeout", "3600"))
        synced = time.perf_counter()
        assert ask(target, "root") == root
        received = ask(target, "peers")["received_bytes"]

        node.terminate()
        cost = wait(node, synced)
    return {
        "initial sync, s": synced - start,
        "exit of the new node afterwards, s": cost.seconds,
        "peak memory of the new node, MB": cost.peak_megabytes,
        "bytes received, % of the log": 100 * received / log_bytes,
    }


def measure(texts: Iterable[str]) -> Figures:
    """Load, copy and sync one store."""
    observations = (
        {"pattern": f"note-{n:07}", "episodes": [f"e{n}"], "confidence": 0.5, "text": text}
        for n, text in enumerate(texts)
    )
    with scratch() as directory:
        source, file = directory / "source", directory / "observations.jsonl"
        write_lines(file, observations)
        load = run(command(source, "load", "--as-observations", file))
        files = [path for path in source.rglob("*") if path.is_file()]
        return {
            "load, s": load.seconds,
            "peak memory of the load, MB": load.peak_megabytes,
            "size on disk, MB": megabytes(files),
            "copying the files, s": copy_seconds(files),
            **measure_sync(source, directory / "target"),
        }


def main() -> None:
    """Print one column for each store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("texts", nargs="*", type=int, default=[100_000, 1_000_000])
    parser.add_argument("--beam", type=Path)
    options = parser.parse_args()
    hide_model()

    columns = {f"{count:,} texts": measure(random_texts(count)) for count in options.texts}
    if options.beam:
        messages, _ = read_beam(options.beam)
        messages = [text for text in messages if 0 < len(text.encode()) <= MAX_TEXT_BYTES]
        columns[f"{len(messages):,} chat messages"] = measure(messages)
    print_table("", columns)


if __name__ == "__main__":
    main()
