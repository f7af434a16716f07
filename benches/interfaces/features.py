"""Times each feature through Rust, Python and the command, on a small and a large store.

    python benches/all.py interfaces

A pattern has 12 random words, two episodes, a user and a vector of 384 dimensions. A fact has the
same words, and 50 facts share an entity. No model is installed. Each interface gets its own stores.

A row is the median of nine calls with different arguments, unless the call can only be made once.
Rust and Python keep their store open, while each command starts a process and opens the store.
The script runs in a network namespace of its own, so it needs Linux, `unshare` and `ip`.
"""

import argparse
import json
import random
import string
import subprocess
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import consilience

from ..common.command import ask, command, hide_model, isolate, run, scratch, serve, write_lines
from ..common.measure import Figures, in_new_process, print_table, seconds

CALLS, DIMENSIONS, VOCABULARY, WORDS, USERS, FACTS_PER_ENTITY = 9, 384, 20_000, 12, 20, 50


class Input(NamedTuple):
    """What an interface works on. `features.rs` reads this as JSON."""

    dump: str
    ticket: str
    """The ticket of a running node that has the patterns of `dump`."""
    folder: str
    """A directory in which `facts` is a store with facts."""
    questions: list[str]
    vectors: list[list[float]]


class Timer:
    """Collects milliseconds by feature."""

    def __init__(self) -> None:
        self.figures: Figures = {}

    def once(self, feature: str, call: Callable[[], object]) -> None:
        """Time one call."""
        self.figures[feature] = 1000 * seconds(call)

    def each(self, feature: str, call: Callable[[int], object]) -> None:
        """Time a call with each number below `CALLS`."""
        self.figures[feature] = 1000 * median(seconds(partial(call, n)) for n in range(CALLS))


def through_python(given: Input) -> Figures:
    """Time the Python package."""
    warnings.filterwarnings("ignore", "searching by words only")
    folder, timer = Path(given.folder), Timer()

    def load() -> None:
        with consilience.open(folder / "patterns") as store:
            store.load(given.dump)

    def open_and_get() -> None:
        with consilience.open(folder / "patterns") as store:
            store["default"]["p0"]

    def sync() -> None:
        with consilience.open(folder / "synced") as store:
            store.join(given.ticket)
            store.wait_in_sync(timeout=600)

    timer.once("load a dump", load)
    timer.each("open, get and close", lambda _: open_and_get())
    with consilience.open(folder / "patterns") as store:
        space, ada = store["default"], {"user": "u1"}
        timer.each("get", lambda n: space[f"p{n}"])
        timer.each("observe", lambda n: space.observe(f"new-{n}", text=given.questions[n]))
        timer.each("cite", lambda n: space.cite(f"p{n}", ["added"]))
        timer.each("retract", lambda n: space.retract(f"p{n}", ["added"]))
        timer.each("remove", lambda n: space.remove(f"new-{n}"))
        timer.each("history", lambda n: space.history(f"p{n}"))
        timer.once("first search", lambda: space.search(given.questions[0]))
        timer.each("search", lambda n: space.search(given.questions[n]))
        timer.each("similar", lambda n: space.similar(given.vectors[n]))
        timer.each("similar, one user", lambda n: space.similar(given.vectors[n], metadata=ada))
        timer.each("citing", lambda n: space.citing(f"e{n}"))
        timer.once("list all", lambda: sum(1 for _ in space))
        timer.once("beliefs", space.current_beliefs)
        timer.once("dump", lambda: store.dump(folder / "dump"))
        timer.once("erase", lambda: space.erase(["p0"]))
    timer.once("initial sync", sync)

    with consilience.open(folder / "facts") as store:
        memory, new = consilience.Memory(store), []
        timer.once("facts: first search", lambda: memory.search(given.questions[0]))
        timer.each("facts: search", lambda n: memory.search(given.questions[n]))
        timer.each("facts: recall", lambda n: memory.recall(given.questions[n]))
        timer.each("facts: remember", lambda n: new.append(memory.remember(f"Owns key k{n}")))
        timer.each("facts: remove", lambda n: memory.forget(new[n]))
        timer.each("facts: restore", lambda n: memory.restore(new[n]))
        timer.each("facts: correct", lambda n: memory.correct(new[n], f"Lost key k{n}"))
        timer.once("facts: erase", lambda: memory.erase(new[0]))
    return timer.figures


def through_command(given: Input) -> Figures:
    """Time the command."""
    folder, timer = Path(given.folder), Timer()

    def patterns(*arguments: str, stdin: str = "") -> None:
        run(command(folder / "patterns", *arguments), stdin)

    def similar(number: int, *options: str) -> None:
        patterns("similar", "--vector", "-", *options, stdin=json.dumps(given.vectors[number]))

    def facts(*arguments: str, stdin: str = "") -> None:
        run(command(folder / "facts", *arguments), stdin)

    def remember(number: int) -> None:
        new.append(ask(folder / "facts", "remember", f"Owns key k{number}")["pattern"])

    def sync() -> None:
        run(command(folder / "synced", "join", given.ticket))
        run(command(folder / "synced", "sync"))

    timer.once("load a dump", lambda: patterns("load", given.dump))
    timer.each("open, get and close", lambda _: patterns("get", "p0"))
    timer.each("observe", lambda n: patterns("observe", f"new-{n}", "--text", given.questions[n]))
    timer.each("cite", lambda n: patterns("cite", f"p{n}", "added"))
    timer.each("retract", lambda n: patterns("retract", f"p{n}", "added"))
    timer.each("remove", lambda n: patterns("remove", f"new-{n}"))
    timer.each("history", lambda n: patterns("history", f"p{n}"))
    timer.once("first search", lambda: patterns("search", given.questions[0]))
    timer.each("search", lambda n: patterns("search", given.questions[n]))
    timer.each("similar", similar)
    timer.each("similar, one user", lambda n: similar(n, "--metadata", '{"user": "u1"}'))
    timer.each("citing", lambda n: patterns("citing", f"e{n}"))
    timer.once("list all", lambda: patterns("ls"))
    timer.once("beliefs", lambda: patterns("beliefs"))
    timer.once("dump", lambda: patterns("dump", "--all", "--output", str(folder / "dump")))
    timer.once("verify", lambda: patterns("verify"))
    timer.once("compact", lambda: patterns("compact"))
    timer.once("erase", lambda: patterns("erase", "p0", "--yes"))
    timer.once("initial sync", sync)

    new: list[str] = []
    timer.once("facts: first search", lambda: facts("search", given.questions[0]))
    timer.each("facts: search", lambda n: facts("search", given.questions[n]))
    timer.each("facts: recall", lambda n: facts("recall", stdin=given.questions[n]))
    timer.each("facts: remember", remember)
    timer.each("facts: remove", lambda n: facts("remove", new[n]))
    timer.each("facts: restore", lambda n: facts("removed", f"k{n}", "--bring-back", "--yes"))
    timer.each("facts: correct", lambda n: facts("correct", f"Owns key k{n}", f"Lost key k{n}"))
    timer.once("facts: erase", lambda: facts("erase", new[0], "--yes"))
    return timer.figures


def through_rust(program: Path, given: Input) -> Figures:
    """Time the crates, with the program that was built from `features.rs`."""
    output = subprocess.check_output([program], input=json.dumps(given._asdict()), text=True)
    return dict(json.loads(output))


def observations(texts: list[str], vector: Callable[[], list[float]]) -> Iterator[object]:
    """Yield a pattern for each text."""
    for number, text in enumerate(texts):
        yield {
            "pattern": f"p{number}",
            "text": text,
            "episodes": [f"e{number}", f"e{number + 1}"],
            "confidence": 0.5,
            "metadata": {"user": f"u{number % USERS}"},
            "embedding": vector(),
        }


def entities(texts: list[str]) -> Iterator[object]:
    """Yield the lines of a file that `mcp --import` reads, with a fact for each text."""
    for start in range(0, len(texts), FACTS_PER_ENTITY):
        facts = texts[start : start + FACTS_PER_ENTITY]
        yield {"type": "entity", "name": f"n{start}", "entityType": "thing", "observations": facts}


def measure(folder: Path, count: int, program: Path) -> dict[str, Figures]:
    """Return the figures of each interface for `count` patterns, and as many facts."""
    source = random.Random(1)
    words = ["".join(source.choices(string.ascii_lowercase, k=7)) for _ in range(VOCABULARY)]
    texts = [" ".join(source.choices(words, k=WORDS)) for _ in range(count)]
    numbers = [round(source.gauss(0, 1), 4) for _ in range(10_000)]
    vector = partial(source.choices, numbers, k=DIMENSIONS)

    peer, dump, graph = folder / "peer", folder / "dump", folder / "graph.jsonl"
    write_lines(graph, entities(texts))
    write_lines(folder / "observations.jsonl", observations(texts, vector))
    run(command(peer, "load", "--as-observations", folder / "observations.jsonl"))
    run(command(peer, "dump", "--all", "--output", dump))
    # With its search index built, the peer stays idle until a node syncs.
    run(command(peer, "citing", "e0"))

    questions = [" ".join(text.split()[:3]) for text in source.sample(texts, CALLS)]
    vectors = [vector() for _ in range(CALLS)]
    interfaces: dict[str, Callable[[Input], Figures]] = {
        "Rust": partial(through_rust, program),
        "Python": lambda given: in_new_process(through_python, given),
        "command": through_command,
    }
    columns = {}
    with serve(peer):
        # This waits until the peer has built its Merkle tree.
        root = ask(peer, "root")
        ticket = ask(peer, "invite")["ticket"]
        for name, through in interfaces.items():
            with scratch() as own:
                run(command(own / "facts", "mcp", "--import", graph))
                figures = through(Input(str(dump), ticket, str(own), questions, vectors))
                assert ask(own / "synced", "root") == root
            columns[f"{name}, {count:,}"] = figures
    return columns


def main() -> None:
    """Print one table, with a column for each size and interface."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the build of features.rs")
    parser.add_argument("sizes", nargs="*", type=int, default=[1_000, 100_000])
    options = parser.parse_args()
    isolate()
    hide_model()

    columns: dict[str, Figures] = {}
    for count in options.sizes:
        with scratch() as folder:
            columns |= measure(folder, count, options.program)
    print_table("ms", columns)


if __name__ == "__main__":
    main()
