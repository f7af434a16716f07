"""Measures the cost of individual commands: bytes written, time and memory.

Build the command first: `cargo build --release --package consilience-cli`.
"""

import os
import random
import re
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple

COMMAND = Path(__file__).parent.parent / "target/release/consilience"
COUNTS = [100, 100_000]
DIMENSIONS, TIMES = 384, 9
NOTE_LINES = 20_000


class Cost(NamedTuple):
    """The resource usage of one process."""

    written: float
    """In KB."""
    cpu: float
    """CPU time of all threads, in milliseconds."""
    duration: float
    """In milliseconds."""
    memory: float
    """Peak resident set size, in MB."""


def run(
    store: Path, *arguments: str | Path, output: Path = Path(os.devnull), errors: int | None = None
) -> Cost:
    """Run a command, and return its resource usage."""
    start = time.perf_counter()
    with output.open("wb") as file:
        command = [COMMAND, "--store", store, *arguments]
        process = subprocess.Popen(command, stdout=file, stderr=errors)
        # Wait without reaping the process, so that its I/O counters remain readable.
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        duration = time.perf_counter() - start
        counters = Path(f"/proc/{process.pid}/io").read_text()
        _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    written = int(re.findall(r"^write_bytes: (\d+)", counters, re.MULTILINE)[0])
    cpu = used.ru_utime + used.ru_stime
    return Cost(written / 1e3, cpu * 1e3, duration * 1e3, used.ru_maxrss / 1e3)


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


def measure_imports(folder: Path) -> dict[str, Cost]:
    """Import a long note, and import it again before and after changing all of its lines."""
    store, note = folder / "memories", folder / "log.md"
    costs = {}
    for name, word, options in [
        ("dry run", "old", ["--dry-run"]),
        ("first import", "old", []),
        ("no line changed", "old", []),
        ("all lines changed", "new", []),
    ]:
        items = (f"- item number {number} of the {word} list\n" for number in range(NOTE_LINES))
        note.write_text("# Log\n" + "".join(items))
        costs[name] = run(store, "mcp", "--import", note, *options, errors=subprocess.DEVNULL)
    return costs


def print_costs(title: str, costs: dict[str, Cost]) -> None:
    """Print a table with one row for each long command."""
    print(f"\n| {title} | peak memory, MB | CPU time, s | duration, s |")
    print("|---|---:|---:|---:|")
    for name, cost in costs.items():
        print(f"| {name} | {cost.memory:.0f} | {cost.cpu / 1e3:.1f} | {cost.duration / 1e3:.1f} |")


def main() -> None:
    """Measure short commands on a small and a large store, then large loads, dumps and imports."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        file, dump = folder / "observations.jsonl", folder / "dump.jsonl"
        print("| patterns | command | KB written | CPU time, ms | duration, ms |")
        print("|---:|---|---:|---:|---:|")
        for count in COUNTS:
            store = folder / str(count)
            write_observations(file, count)
            loaded = run(store, "load", "--as-observations", file)
            commands = {
                "get": lambda number: ["get", f"p{number}"],
                "observe": lambda number: ["observe", f"p{number}", f"new-{number}"],
                "search": lambda number: ["search", f"{number}"],
            }
            for command, arguments in commands.items():
                costs = [run(store, *arguments(number)) for number in range(TIMES)]
                values = [f"{median(column):.1f}" for column in list(zip(*costs, strict=True))[:3]]
                print(f"| {count} | `{command}` | {' | '.join(values)} |")
        large = {
            "load --as-observations": loaded,
            "dump": run(store, "dump", output=dump),
            "load": run(folder / "loaded", "load", dump),
            "load --restore": run(folder / "restored", "load", "--restore", dump),
        }
        imports = measure_imports(folder)
    print_costs(f"{COUNTS[-1]} patterns", {f"`{name}`": cost for name, cost in large.items()})
    print_costs(f"`mcp --import`, {NOTE_LINES} lines", imports)


if __name__ == "__main__":
    main()
