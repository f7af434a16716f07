"""Measures the first search of a store, which builds the search index.

    python benches/index.py COMMAND [OTHER_COMMAND] [--texts COUNT ...]

Each command loads its own store of texts with about 200 bytes each, whose words follow Zipf's law.
The next search, which reads the saved index, is measured too. Needs Linux.
"""

import argparse
import json
import os
import random
import shutil
import string
import subprocess
import tempfile
import time
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

VOCABULARY, WORDS_PER_TEXT, TEXTS_PER_EPISODE = 200_000, 26, 10


class Cost(NamedTuple):
    """The resource usage of one process."""

    seconds: float
    cpu_seconds: float
    megabytes: float


def measure(command: list[str]) -> Cost:
    """Runs a command, and returns its duration, CPU time and peak memory."""
    start = time.perf_counter()
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    cpu_seconds = usage.ru_utime + usage.ru_stime
    return Cost(time.perf_counter() - start, cpu_seconds, usage.ru_maxrss * 1024 / 1e6)


def write_texts(path: Path, count: int) -> str:
    """Writes observations as JSON lines, and returns a query that matches some of them."""
    source = random.Random(1)
    words = [
        "".join(source.choices(string.ascii_lowercase, k=source.randint(3, 10)))
        for _ in range(VOCABULARY)
    ]
    weights = list(accumulate(1 / rank for rank in range(1, VOCABULARY + 1)))
    with path.open("w", encoding="utf-8") as file:
        for number in range(count):
            observation = {
                "pattern": f"note-{number}",
                "episodes": [f"chat-{number // TEXTS_PER_EPISODE}"],
                "text": " ".join(source.choices(words, cum_weights=weights, k=WORDS_PER_TEXT)),
            }
            print(json.dumps(observation), file=file)
    return f"{words[100]} {words[1000]}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commands", nargs="+", metavar="command")
    parser.add_argument("--texts", nargs="+", type=int, default=[100_000, 1_000_000])
    options = parser.parse_args()

    print("| texts | command | first search | CPU time | peak memory | index file | next search |")
    print("|---:|---|---:|---:|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as name:
        texts, store = Path(name) / "texts.jsonl", Path(name) / "store"
        # An installed model would embed the texts during the first search.
        os.environ["CONSILIENCE_MODEL_DIR"] = str(Path(name) / "no-model")
        for count in options.texts:
            query = write_texts(texts, count)
            for program in options.commands:
                command = [program, "--store", str(store)]
                measure([*command, "load", "--as-observations", str(texts)])
                first = measure([*command, "search", query])
                second = measure([*command, "search", query])
                size = sum(path.stat().st_size for path in store.glob("index/search-*"))
                shutil.rmtree(store)
                print(
                    f"| {count:,} | `{Path(program).name}` | {first.seconds:.1f} s "
                    f"| {first.cpu_seconds:.1f} s | {first.megabytes:,.0f} MB "
                    f"| {size / 1e6:,.1f} MB | {1000 * second.seconds:,.0f} ms |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
