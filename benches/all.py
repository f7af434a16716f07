"""Builds and runs the benchmarks, and ends with a table of ratios, of which README.md shows some.

With names, such as `search` or `storage/stores`, runs only those subjects or programs. A program
whose input is missing is skipped. README.md says what to install and download.

A Python program that is run directly uses the installed package, and the command that
`CONSILIENCE` names or else the release build.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
# A workspace of its own, which cannot share the compiled library.
PEERS = ["cargo", "run", "--quiet", "--release", "--manifest-path", "benches/peers/Cargo.toml"]
PEERS += ["--target-dir", "target/peers", "--"]

# The arguments of each program. A word in braces stands for the option or the build of that name.
PROGRAMS = {
    "interfaces/features.py": "{features}",
    "peers/replication": "--runs 3",
    "peers/cluster": "cluster --runs 3",
    "peers/tenants": "tenants --runs 1",
    "peers/slow-link": "slow-link --runs 3",
    "peers/large-set": "large-set --runs 3",
    "sync/initial.py": "--beam={beam}",
    "sync/remotes.py": "",
    "sync/nodes.py": "",
    "storage/databases.rs": "",
    "storage/stores.py": "",
    "storage/growth.rs": "",
    "storage/commands.py": "",
    "storage/shapes.py": "",
    "search/words.py": "{beam}",
    "search/recall.py": "{locomo}",
    "search/vectors.py": "",
    "search/vectors.rs": "",
    "assistants/server.py": "{server}",
    "assistants/memory.py": "{locomo}",
    "assistants/relevance.py": "",
    "assistants/hook.py": "",
    "engram/adapter.rs": "",
    "engram/beliefs.rs": "",
    "engram/year.rs": "",
    "engram/tenants.py": "",
    "engram/traffic.py": "",
    "engram/host.rs": "",
    "engram/cluster.rs": "",
}


class Ratio(NamedTuple):
    """A row of the final table, and where a program prints its figures."""

    workload: str
    row: str | None = None
    """The label of a row. Without one, the worst of all rows counts, and the result names it."""
    table: str = ""
    """A part of the table's title. Of several such tables, the worst ratio counts."""


class Comparison(NamedTuple):
    """Our cost divided by that of the best peer, in one row of one table."""

    ratio: float
    peer: str
    label: str
    is_lower_bound: bool = False


# The rows that match are not costs: they are recalls, or ratios already.
NOT_A_COST = re.compile(r", %$|^as a multiple")
# In these rows, a peer's cell is empty if its time is below this resolution of the CPU clock.
RESOLUTIONS = {"first listing, ms": 10}

# Each workload that has a peer ends with its worst ratio.
RATIOS = {
    "peers/replication": [
        Ratio("replicated store: durable inserts", "durable inserts per second"),
        Ratio("replicated store: initial sync", "initial sync: seconds"),
        Ratio("replicated store: sync of 1%", "1 % update: seconds"),
        Ratio("replicated store: latency", "one write until the other node reads it, ms"),
        Ratio("replicated store: disk space", "disk use of the writer, MB"),
        Ratio("replicated store"),
    ],
    "peers/cluster": [
        Ratio("ten nodes: traffic", "bytes received per byte written"),
        Ratio("ten nodes: latency", "until all nodes read a write: median, ms"),
        Ratio("ten nodes"),
    ],
    "peers/tenants": [
        Ratio("100 tenants: traffic", "traffic per node, KB/s"),
        Ratio("100 tenants"),
    ],
    "peers/slow-link": [
        Ratio("slow link: initial sync", "initial sync: seconds"),
        Ratio("slow link"),
    ],
    "peers/large-set": [Ratio("large set")],
    "sync/remotes.py": [
        Ratio("git remote: send a fact", "send one fact, beside `git push` of one file"),
        Ratio("git remote: receive a fact", "receive one fact, beside `git pull`"),
        Ratio("git remote"),
    ],
    "storage/databases.rs": [
        Ratio("storage: batched writes", "write, batches of 256"),
        Ratio("storage: one write", "single durable write"),
        Ratio("storage: 64 writers", "durable write, 64 threads"),
        Ratio("storage: `get`", "get, decoded"),
        Ratio("storage"),
    ],
    "storage/stores.py": [
        Ratio("vector store: write all", "write all, s"),
        Ratio("vector store: read all", "read all vectors, s"),
        Ratio("vector store: search", "similar, ms"),
        Ratio("vector store: filtered search", "filtered by user, ms"),
        Ratio("vector store"),
    ],
    "search/words.py": [
        Ratio("100,000 texts: a question", "a question, median, ms", "100,000"),
        Ratio("100,000 texts: three words", "three words, median, ms", "100,000"),
        Ratio("1,000,000 texts: a question", "a question, median, ms", "1,000,000"),
        Ratio("1,000,000 texts: three words", "three words, median, ms", "1,000,000"),
        Ratio("1,000,000 texts: index build", "index build, s", "1,000,000"),
        Ratio("1,000,000 texts: index size", "index size, MB", "1,000,000"),
        Ratio("full-text search"),
    ],
    "search/vectors.py": [
        Ratio("vector search: exact", "exact", "spread"),
        Ratio("vector search: approximate allowed", "approximate allowed", "spread"),
        Ratio("vector search: 0.1% filter", "0.1% filter, applied first", "spread"),
        Ratio("vector search"),
    ],
    "assistants/server.py": [
        Ratio("MCP: first response", "first response, ms", "10,000"),
        Ratio("MCP: a write", "a write, ms", "10,000"),
        Ratio("MCP: a search", "a search, ms", "10,000"),
        Ratio("MCP"),
    ],
    "assistants/memory.py": [
        Ratio("from texts to the first answer", "until the first answer, s"),
        Ratio("`Memory`"),
    ],
    "engram/tenants.py": [
        Ratio("Engram's tenants: an update", "CPU time per update, µs", "run 400"),
        Ratio("Engram's tenants: bytes written", "written per update, KB", "run 400"),
        Ratio("Engram's tenants: disk space", "disk use, MB", "run 400"),
        Ratio("Engram's tenants"),
    ],
    "engram/host.rs": [
        Ratio("Engram's host: a report and its listing", "report and listing, ms"),
        Ratio("Engram's host: a recall by text", "recall by text, ms"),
        Ratio("Engram's host: memory", "peak of memory, MB"),
        Ratio("Engram's host: the first deletion", "first `forget` and listing, ms"),
        Ratio("Engram's host: reopening", "reopening, s"),
        Ratio("Engram's host", table="episodes"),
        Ratio("deleting episodes: one", "one `forget` and a listing, ms"),
        Ratio("deleting episodes: 40", "`forget` of the 40 episodes of one run, and a listing, ms"),
        Ratio("deleting episodes", table="deleted"),
    ],
}


def build() -> dict[str, str]:
    """Build the command, the Python module and the Rust programs, and return their files by name.

    Separate calls of Cargo would select different features, and compile the library again.
    """
    line = ["cargo", "build", "--release", "--locked", "--message-format=json-render-diagnostics"]
    line += ["-p", "consilience-cli", "-p", "consilience-python", "-p", "benches"]
    line += ["--lib", "--bins", "--bench", "*"]
    environment = os.environ | {"PYO3_BUILD_EXTENSION_MODULE": "1", "PYO3_PYTHON": sys.executable}
    output = subprocess.check_output(line, cwd=ROOT, env=environment)
    return {
        message["target"]["name"]: message["executable"] or message["filenames"][0]
        for message in map(json.loads, output.splitlines())
        if message["reason"] == "compiler-artifact"
        and message["target"]["kind"] in (["bin"], ["bench"], ["cdylib"])
    }


def use_build(files: dict[str, str]) -> None:
    """Point the Python programs at the command, and at a package with the layout of the wheel."""
    package = ROOT / "target/benches/consilience"
    shutil.copytree(ROOT / "src/python/consilience", package, dirs_exist_ok=True)
    shutil.copy(files["consilience_python"], package / "_native.abi3.so")

    # The package reads its version from here.
    metadata = package.with_name("consilience-0.dist-info")
    metadata.mkdir(exist_ok=True)
    (metadata / "METADATA").write_text("Name: consilience\nVersion: 0\n")
    os.environ.update(CONSILIENCE=files["consilience"], PYTHONPATH=str(package.parent))


def command(program: str, files: dict[str, str]) -> list[str]:
    """Return the command that starts a program."""
    if program.endswith(".py"):
        return [sys.executable, "-m", "benches." + program.removesuffix(".py").replace("/", ".")]
    if program.endswith(".rs"):
        return [files[Path(program).stem]]
    return PEERS


def run(line: list[str]) -> list[str]:
    """Run a program, and both print and return the lines of its output."""
    output = []
    with subprocess.Popen(line, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8") as process:
        for text in process.stdout or []:
            print(text, end="", flush=True)
            output.append(text)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, line)
    return output


def table_rows(output: list[str]) -> Iterator[tuple[str, str, dict[str, str]]]:
    """Yield the table's title, the label and the cells by column for each row in Markdown."""
    header: list[str] = []
    for line in output:
        cells = [cell.strip() for cell in line.split("|")[1:-1]]
        if not header or not cells:
            header = cells
        elif not cells[0].startswith("---"):
            yield header[0], cells[0], dict(zip(header[1:], cells[1:], strict=True))


def compare(label: str, cells: dict[str, str]) -> Comparison | None:
    """Compare the figures of a row. Return `None` if ours is missing, or if there is no ratio."""
    costs = {name: float(c.split()[0].replace(",", "")) for name, c in cells.items() if c}
    if label.endswith("per second"):
        costs = {name: 1 / rate for name, rate in costs.items()}
    ours, printed = costs.pop("consilience", None), costs.pop("ratio", None)
    if ours is None:
        return None

    if not costs:
        if label not in RESOLUTIONS:
            return None
        [peer] = cells.keys() - {"consilience", "ratio"}
        return Comparison(ours / RESOLUTIONS[label], peer, label, is_lower_bound=True)

    peer = min(costs, key=costs.__getitem__)
    # The program's own ratio is more exact, because a peer's figure may be rounded to zero.
    if printed is not None:
        return Comparison(printed, peer, label)
    return Comparison(ours / costs[peer], peer, label) if costs[peer] else None


def summarize(ratio: Ratio, output: list[str]) -> str:
    """Return a row with the best peer, and our cost divided by that peer's."""
    comparisons = [
        compare(label, cells)
        for title, label, cells in table_rows(output)
        if ratio.table in title and ratio.row in (label, None) and not NOT_A_COST.search(label)
    ]
    worst = max(filter(None, comparisons), default=None)
    if worst is None:
        raise ValueError(f"the output has no ratio for {ratio.workload!r}")

    name = ratio.workload if ratio.row else f"**{ratio.workload}, worst:** {worst.label}"
    return f"| {name} | {worst.peer} | {'> ' if worst.is_lower_bound else ''}{worst.ratio:.2f} |"


def main() -> None:
    """Run the selected programs, and exit with code 1 if any of them fails."""
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Programs: {', '.join(PROGRAMS)}")
    parser.add_argument("names", nargs="*", default=list(PROGRAMS))
    parser.add_argument("--beam", type=os.path.abspath, help="BEAM's directory chats/100K")
    parser.add_argument("--locomo", type=os.path.abspath, help="the file locomo10.json")
    parser.add_argument("--server", type=os.path.abspath, help="the memory server's npm prefix")
    options = parser.parse_args()
    for name in options.names:
        if not any(program.startswith(name) for program in PROGRAMS):
            parser.error(f"no program starts with {name!r}")
    selected = [program for program in PROGRAMS if program.startswith(tuple(options.names))]
    inputs = {name: value for name, value in vars(options).items() if value}

    files = {}
    if not all(program.startswith("peers/") for program in selected):
        files = build()
        use_build(files)

    rows, failed, skipped = [], [], []
    for program in selected:
        if program == "peers/slow-link" and os.geteuid() != 0:
            skipped.append(f"{program} needs root")
            continue
        try:
            arguments = [word.format_map(files | inputs) for word in PROGRAMS[program].split()]
        except KeyError as error:
            skipped.append(f"{program} needs --{error.args[0]}")
            continue

        print(f"\n## {program}\n", flush=True)
        start = time.monotonic()
        try:
            output = run(command(program, files) + arguments)
            rows += [summarize(ratio, output) for ratio in RATIOS.get(program, [])]
        except (OSError, subprocess.CalledProcessError, ValueError, ZeroDivisionError) as error:
            print(f"Failed: {error}")
            failed.append(program)
        print(f"\nTook {time.monotonic() - start:.0f} s.")

    if skipped:
        print(f"\nSkipped: {', '.join(skipped)}.")
    print("\n## Ratios\n\n| workload | best peer | ratio |\n|---|---|---:|")
    print(*rows, sep="\n", flush=True)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
