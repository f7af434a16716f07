"""Measures a sync through a git remote beside plain git, with repositories on the local disk.

    python benches/remotes.py COMMAND [FACTS]

Each round writes one fact and one small file, and times the steps in turn.
"""

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

ROUNDS = 50


def run(*command: str) -> float:
    """Returns the milliseconds that a command takes."""
    start = time.perf_counter()
    subprocess.run(command, check=True, capture_output=True)
    return 1000 * (time.perf_counter() - start)


def measure(program: str, facts: int) -> dict[str, list[tuple[float, float]]]:
    """Returns our times and those of git for each step. Uses the working directory."""
    laptop, desktop = ([program, "--store", name] for name in ("laptop", "desktop"))
    with Path("facts.jsonl").open("w", encoding="utf-8") as file:
        for number in range(facts):
            text = f"Order {number} ships from warehouse {number * 7919}"
            print(json.dumps({"pattern": str(number), "text": text}), file=file)
    run(*laptop, "load", "--as-observations", "facts.jsonl")

    ours, plain = (Path(name).resolve().as_uri() for name in ("ours.git", "plain.git"))
    for name in ("ours.git", "plain.git"):
        run("git", "init", "--bare", name)
    run(*laptop, "remote", "add", ours, "--yes")
    run(*desktop, "remember", "Has a desktop")
    shutil.copy("laptop/cluster.key", "desktop")
    run(*desktop, "remote", "add", ours, "--yes")
    run("git", "clone", plain, "writer")
    run("git", "clone", plain, "reader")
    writer = ["git", "-C", "writer", "-c", "user.name=bench", "-c", "user.email=bench@example.com"]
    pull = ["git", "-C", "reader", "pull", "--ff-only"]

    times = defaultdict(list)
    for number in range(ROUNDS):
        run(*laptop, "remember", f"Note {number}")
        Path(f"writer/{number}.md").write_text(f"Note {number}", encoding="utf-8")
        commit = run(*writer, "add", ".") + run(*writer, "commit", "-m", "note")
        push = run(*writer, "push", "origin", "HEAD")
        send = run(*laptop, "sync")
        times["send one fact, beside `git push` of one file"].append((send, push))
        times["the same, beside `git add`, `commit` and `push`"].append((send, commit + push))
        times["receive one fact, beside `git pull`"].append((run(*desktop, "sync"), run(*pull)))
        times["nothing new, beside `git pull`"].append((run(*desktop, "sync"), run(*pull)))
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", type=os.path.abspath)
    parser.add_argument("facts", nargs="?", type=int, default=1000)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        os.environ["HOME"] = directory
        times = measure(options.command, options.facts)

    print("| | `consilience sync` | git | ratio |\n|---|---:|---:|---:|")
    for step, pairs in times.items():
        ours, git = (median(column) for column in zip(*pairs, strict=True))
        print(f"| {step} | {ours:.0f} ms | {git:.0f} ms | {ours / git:.1f} |")


if __name__ == "__main__":
    main()
