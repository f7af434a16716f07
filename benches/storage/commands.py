"""Measures the cost of individual commands: bytes written, time and memory.

    python -m benches.storage.commands [PATTERNS] [--lines LINES]

Short commands run on a small and a large store. Loads, dumps and imports of a note follow.
Into an empty store, `load --restore` is a `load` that then writes each pattern again.
"""

import argparse
import random
from pathlib import Path
from shutil import rmtree
from statistics import median
from uuid import uuid4

from ..common.command import Cost, command, hide_model, run, scratch
from ..common.measure import print_table

SMALL, DIMENSIONS, CALLS = 100, 384, 9


def write_observations(path: Path, count: int) -> None:
    """Write patterns with random embeddings as JSON lines."""
    source = random.Random(1)
    parts = [",".join(f"{source.gauss(0, 1):.4f}" for _ in range(16)) for _ in range(5000)]
    with path.open("w") as file:
        for number in range(count):
            embedding = ",".join(source.choices(parts, k=DIMENSIONS // 16))
            file.write(
                f'{{"pattern": "p{number}", "episodes": ["e{number}", "e{number + 1}"],'
                f' "confidence": 0.5, "label": "label {number}", "embedding": [{embedding}]}}\n'
            )


def measure_imports(folder: Path, lines: int) -> dict[str, Cost]:
    """Import a long note, and import it again before and after changing all of its lines."""
    store, note = folder / "memories", folder / "log.md"
    costs = {}
    for name, word, options in [
        ("dry run", "old", ["--dry-run"]),
        ("first import", "old", []),
        ("no line changed", "old", []),
        ("all lines changed", "new", []),
    ]:
        items = (f"- item number {number} of the {word} list\n" for number in range(lines))
        note.write_text("# Log\n" + "".join(items))
        costs[name] = run(command(store, "mcp", "--import", note, *options))
    return costs


def median_cost(store: Path, template: str) -> Cost:
    """Run a command several times, each with another number in its arguments."""
    costs = [run(command(store, *template.format(number).split())) for number in range(CALLS)]
    return Cost._make(map(median, zip(*costs, strict=True)))


def print_costs(title: str, costs: dict[str, Cost]) -> None:
    """Print a table with one row for each command."""
    columns = {
        "duration, ms": {name: 1000 * cost.seconds for name, cost in costs.items()},
        "CPU time, ms": {name: 1000 * cost.cpu_seconds for name, cost in costs.items()},
        "written, KB": {name: cost.written_bytes / 1000 for name, cost in costs.items()},
        "peak memory, MB": {name: cost.peak_megabytes for name, cost in costs.items()},
    }
    print_table(title, columns)


def measure_store(folder: Path, count: int) -> dict[str, Cost]:
    """Load a store, run short commands on it, and copy it through a dump."""
    store, file, dump = folder / "store", folder / "observations.jsonl", folder / "dump.jsonl"
    write_observations(file, count)
    return {
        "`load --as-observations`": run(command(store, "load", "--as-observations", file)),
        "`get`": median_cost(store, "get p{0}"),
        "`observe`": median_cost(store, "observe p{0} new-{0}"),
        "`search`": median_cost(store, "search {0}"),
        "`dump`": run(command(store, "dump"), output=dump),
        "`load`": run(command(folder / "loaded", "load", dump)),
        "`load --restore`": run(command(folder / "restored", "load", "--restore", dump)),
    }


def measure_rebuild(folder: Path, events: int) -> Cost:
    """Rebuild the index of 2,000 beliefs, to one of which each event has added two episodes."""
    store, file = folder / "store", folder / "reports.jsonl"
    with file.open("w") as reports:
        for number in range(events):
            reports.write(
                f'{{"pattern": "b{number % 2_000}", "confidence": 0.5,'
                f' "episodes": ["{uuid4()}", "{uuid4()}"]}}\n'
            )
    run(command(store, "load", "--as-observations", file))
    rmtree(store / "index")
    return run(command(store, "get", "b0"))


def main() -> None:
    """Print one table for each store and rebuild, and one for the imports."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patterns", nargs="?", type=int, default=100_000)
    parser.add_argument("--lines", type=int, default=20_000, help="the length of the note")
    options = parser.parse_args()
    hide_model()

    for count in (SMALL, options.patterns):
        with scratch() as folder:
            print_costs(f"{count:,} patterns", measure_store(folder, count))
    for events in (options.patterns, 10 * options.patterns):
        with scratch() as folder:
            print_costs(f"{events:,} events", {"rebuild": measure_rebuild(folder, events)})
    with scratch() as folder:
        imports = measure_imports(folder, options.lines)
    print_costs(f"`mcp --import`, {options.lines:,} lines", imports)


if __name__ == "__main__":
    main()
