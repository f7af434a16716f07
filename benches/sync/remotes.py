"""Measures a sync through a git remote beside plain git, with repositories on the local disk.

    python -m benches.sync.remotes [FACTS] [--rounds ROUNDS]

Each round writes one fact and one small file, and times the steps in turn.
"""

import argparse
import os
import shutil
from collections import defaultdict
from contextlib import chdir
from pathlib import Path
from statistics import median

from ..common.command import command, hide_model, run, scratch, write_lines
from ..common.measure import print_comparison


def timed(*line: str) -> float:
    """Return the milliseconds that a command takes."""
    return 1000 * run(line).seconds


def measure(facts: int, rounds: int) -> dict[str, list[tuple[float, float]]]:
    """Return our times and those of git for each step. Uses the working directory."""
    laptop, desktop = command(Path("laptop")), command(Path("desktop"))
    observations = (
        {"pattern": str(number), "text": f"Order {number} ships from warehouse {number * 7919}"}
        for number in range(facts)
    )
    write_lines(Path("facts.jsonl"), observations)
    run([*laptop, "load", "--as-observations", "facts.jsonl"])

    ours, plain = (Path(name).resolve().as_uri() for name in ("ours.git", "plain.git"))
    for name in ("ours.git", "plain.git"):
        run(["git", "init", "--bare", name])
    run([*laptop, "remote", "add", ours, "--yes"])
    run([*desktop, "remember", "Has a desktop"])
    shutil.copy("laptop/cluster.key", "desktop")
    run([*desktop, "remote", "add", ours, "--yes"])
    run(["git", "clone", plain, "writer"])
    run(["git", "clone", plain, "reader"])
    writer = ["git", "-C", "writer", "-c", "user.name=bench", "-c", "user.email=bench@example.com"]
    pull = ["git", "-C", "reader", "pull", "--ff-only"]

    times = defaultdict(list)
    for number in range(rounds):
        run([*laptop, "remember", f"Note {number}"])
        Path(f"writer/{number}.md").write_text(f"Note {number}", encoding="utf-8")
        commit = timed(*writer, "add", ".") + timed(*writer, "commit", "-m", "note")
        push = timed(*writer, "push", "origin", "HEAD")
        send = timed(*laptop, "sync")
        times["send one fact, beside `git push` of one file"].append((send, push))
        times["the same, beside `git add`, `commit` and `push`"].append((send, commit + push))
        times["receive one fact, beside `git pull`"].append((timed(*desktop, "sync"), timed(*pull)))
        times["nothing new, beside `git pull`"].append((timed(*desktop, "sync"), timed(*pull)))
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("facts", nargs="?", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=50)
    options = parser.parse_args()
    hide_model()

    with scratch() as directory, chdir(directory):
        os.environ["HOME"] = str(directory)
        times = measure(options.facts, options.rounds)

    ours, git = {}, {}
    for step, pairs in times.items():
        ours[step], git[step] = map(median, zip(*pairs, strict=True))
    print_comparison("median, ms", ours, {"git": git})


if __name__ == "__main__":
    main()
