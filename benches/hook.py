"""Measures the hook and the first `search_nodes` in a new process, at several sizes.

    python benches/hook.py COMMAND [FACTS...] [--keep DIRECTORY]

Uses the installed model. The facts and prompts are those of `relevance.py`, with each fact repeated
under a different number. Embedding 100,000 facts takes minutes, so `--keep` reuses the stores of an
earlier run. Needs Linux.
"""

import argparse
import json
import os
import subprocess
import tempfile
import time
from itertools import cycle
from pathlib import Path
from statistics import median


def measure(command: list[str], stdin: str = "") -> tuple[float, float]:
    """Returns the seconds that a command takes, and its peak memory in MB."""
    start = time.perf_counter()
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True)
    assert process.stdin
    with process.stdin:
        process.stdin.write(stdin)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return time.perf_counter() - start, usage.ru_maxrss / 1000


def first_search(command: list[str], query: str) -> float:
    """Returns the seconds from the start of a server to its first search result."""
    client = {"name": "bench", "version": "1"}
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client}
    call = {"name": "search_nodes", "arguments": {"query": query}}
    messages: list[dict[str, object]] = [
        {"id": 1, "method": "initialize", "params": hello},
        {"method": "notifications/initialized"},
        {"id": 2, "method": "tools/call", "params": call},
    ]
    start = time.perf_counter()
    pipe = subprocess.PIPE
    with subprocess.Popen([*command, "mcp"], stdin=pipe, stdout=pipe, text=True) as server:
        assert server.stdin
        assert server.stdout
        for message in messages:
            print(json.dumps({"jsonrpc": "2.0", **message}), file=server.stdin, flush=True)
            if "id" in message:
                assert not json.loads(server.stdout.readline())["result"].get("isError")
        return time.perf_counter() - start


def fill(command: list[str], file: Path, facts: list[dict[str, str]], count: int) -> None:
    """Imports and embeds the facts, unless an earlier run has."""
    if not file.exists():
        with file.open("w", encoding="utf-8") as output:
            for number, fact in zip(range(count), cycle(facts)):
                entity = {"type": "entity", "name": fact["entity"], "entityType": fact["type"]}
                observations = [f"{fact['text']} (note {number})"]
                print(json.dumps({**entity, "observations": observations}), file=output)
        measure([*command, "mcp", "--import", str(file)])

    search = [*command, "search", "deploy"]
    while b"search again" in subprocess.run(search, capture_output=True, check=True).stderr:
        pass


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command")
    parser.add_argument("facts", nargs="*", type=int, default=[1_000, 10_000])
    parser.add_argument("--keep", type=Path)
    options = parser.parse_args()
    data = json.loads((Path(__file__).parent / "data/memories-tuning.json").read_bytes())

    print("| facts | prompt | session start | first `search_nodes` | memory of a hook |")
    print("|---:|---:|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as name:
        directory = (options.keep or Path(name)).absolute()
        directory.mkdir(exist_ok=True)
        for count in options.facts:
            command = [options.command, "--store", str(directory / str(count))]
            fill(command, directory / f"{count}.jsonl", data["facts"], count)

            runs = []
            for entry in data["prompts"][::2]:
                start = {"cwd": str(directory / (entry["project"] or ""))}
                prompt = {"prompt": entry["text"], **start}
                seconds, memory = measure([*command, "recall"], json.dumps(prompt))
                starting, _ = measure([*command, "recall"], json.dumps(start))
                runs.append((seconds, starting, first_search(command, entry["text"]), memory))
            *times, memory = map(median, zip(*runs, strict=True))
            cells = " | ".join(f"{1000 * seconds:.0f} ms" for seconds in times)
            print(f"| {count:,} | {cells} | {memory:.0f} MB |", flush=True)


if __name__ == "__main__":
    main()
