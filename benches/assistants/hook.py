"""Measures the hook and the first `search_nodes` in a new process, at several sizes.

    python -m benches.assistants.hook [FACTS...] [--keep DIRECTORY]

Uses the installed model. The facts and prompts are those of `relevance.py`, with each fact repeated
under a different number. Embedding 100,000 facts takes minutes, so `--keep` reuses the stores of an
earlier run. Needs Linux.
"""

import argparse
import json
import subprocess
import time
from itertools import cycle
from pathlib import Path

from ..common.command import command, require_model, run, scratch, write_lines
from ..common.datasets import read_facts
from ..common.mcp import connect
from ..common.measure import Figures, medians, print_table


def fill(store: Path, facts: list[dict[str, str]], count: int) -> None:
    """Import and embed the facts, unless an earlier run has."""
    file = store.with_suffix(".jsonl")
    if not file.exists():
        entities = (
            {
                "type": "entity",
                "name": fact["entity"],
                "entityType": fact["type"],
                "observations": [f"{fact['text']} (note {number})"],
            }
            for number, fact in zip(range(count), cycle(facts))
        )
        write_lines(file, entities)
        run(command(store, "mcp", "--import", file))

    search = command(store, "search", "deploy")
    while b"search again" in subprocess.run(search, capture_output=True, check=True).stderr:
        pass


def measure(store: Path, entry: dict[str, str]) -> Figures:
    """Send one prompt to the hook and to a new server, and start a session in its project."""
    session = {"cwd": str(store.parent / (entry["project"] or ""))}
    prompt = run(command(store, "recall"), json.dumps({"prompt": entry["text"], **session}))
    session_start = run(command(store, "recall"), json.dumps(session))

    in_session = json.dumps({"prompt": entry["text"], "session_id": session["cwd"], **session})
    while subprocess.check_output(command(store, "recall"), input=in_session.encode()):
        pass
    nothing_new = run(command(store, "recall"), in_session)

    start = time.perf_counter()
    with connect(command(store, "mcp")) as server:
        server.call("search_nodes", query=entry["text"])
        first_search = time.perf_counter() - start
    return {
        "prompt, ms": 1000 * prompt.seconds,
        "prompt in a session with nothing new, ms": 1000 * nothing_new.seconds,
        "session start, ms": 1000 * session_start.seconds,
        "first `search_nodes`, ms": 1000 * first_search,
        "peak memory of a hook, MB": prompt.peak_megabytes,
    }


def main() -> None:
    """Print one column for each number of facts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("facts", nargs="*", type=int, default=[1_000, 10_000])
    parser.add_argument("--keep", type=Path)
    options = parser.parse_args()
    data = read_facts("memories-tuning")
    require_model()

    columns = {}
    with scratch() as temporary:
        directory = (options.keep or temporary).absolute()
        directory.mkdir(exist_ok=True)
        for count in options.facts:
            store = directory / str(count)
            fill(store, data["facts"], count)
            rounds = [measure(store, entry) for entry in data["prompts"][::2]]
            columns[f"{count:,} facts"] = medians(rounds)
    print_table("median", columns)


if __name__ == "__main__":
    main()
