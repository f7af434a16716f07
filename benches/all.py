"""Runs all benchmarks in turn, and prints their tables under the headings of the docs.

    pip install ./src/python numpy faiss-cpu usearch sentence-transformers chromadb lancedb fastembed
    consilience model install
    python benches/all.py [--locomo locomo10.json] [--old OLD_BINARY] [NAME...]

With names, runs only the benchmarks whose heading contains one of them. A benchmark whose input is
missing is reported as skipped. Use a machine on which nothing else is running.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent
BINARY = str(ROOT / "target/release/consilience")


def benchmarks(locomo: list[str], old: list[str], beam: str) -> dict[str, list[str] | None]:
    """Return the command for each heading, or `None` if its input is missing."""

    def cargo(name: str) -> list[str]:
        return ["cargo", "bench", "--quiet", "-p", "benches", "--bench", name]

    def python(name: str, *arguments: str) -> list[str]:
        return [sys.executable, f"benches/{name}.py", *arguments]

    def without_model(command: list[str]) -> list[str]:
        return ["env", f"CONSILIENCE_MODEL_DIR={ROOT / 'target/no-model'}", *command]

    questions = python("questions", *locomo)
    words = [sys.executable, "-m", "benches.search.words", beam]
    server = os.environ.get("CONSILIENCE_MEMORY_SERVER")
    peers = ["cargo", "run", "--quiet", "--release", "--manifest-path", "benches/peers/Cargo.toml"]
    peers += ["--target-dir", "target/peers"]
    return {
        "Vector search": python("vectors", "--hnsw", *locomo),
        "Vector search, in Rust": cargo("search"),
        "Python": python("bulk"),
        "Comparison with other stores": python("stores"),
        "From text to answer": python("memory", *locomo) if locomo else None,
        "Full-text search, recall": without_model(questions) if locomo else None,
        "Full-text search, recall with the default model": questions if locomo else None,
        "Full-text search, speed": words if beam else None,
        "Beliefs": cargo("beliefs"),
        "Engram": cargo("engram"),
        "A year of one tenant": cargo("year"),
        "MCP memory server": without_model(cargo("assistants")) if server else None,
        "Edits of facts": python("edits", BINARY, server) if server else None,
        "Relevance of facts": python("relevance", BINARY),
        "Relevance of facts, without a model": without_model(python("relevance", BINARY)),
        "Relevance of facts, cost of the hook": python("hook", BINARY),
        "Replication latency": cargo("latency"),
        "Git remotes": without_model(python("remotes", BINARY)),
        "Storage": cargo("storage"),
        "CLI commands": without_model(python("commands")),
        "Comparing two versions": without_model(python("versions", *old, BINARY)) if old else None,
        "Scaling, with texts": without_model(python("scale", *old, BINARY)),
        "Scaling, with embeddings": cargo("growth"),
        "Shapes of data": python("shapes"),
        "Comparison with iroh-docs and Automerge": peers,
        "One addition to a large set": [*peers, "--", "large-set"],
    }


def main() -> None:
    """Run the selected benchmarks, and exit with code 1 if any of them fails."""
    parser = argparse.ArgumentParser(description="Runs the benchmarks.")
    parser.add_argument("names", nargs="*")
    parser.add_argument("--locomo", type=os.path.abspath, help="the file locomo10.json")
    parser.add_argument("--old", type=os.path.abspath, help="a release build to compare with")
    parser.add_argument("--beam", type=os.path.abspath, help="BEAM's directory chats/100K")
    arguments = parser.parse_args()
    locomo = [arguments.locomo] if arguments.locomo else []
    old = [arguments.old] if arguments.old else []

    build = ["cargo", "build", "--quiet", "--release", "--bin", "consilience"]
    subprocess.run(build, cwd=ROOT, check=True)
    environment = os.environ | {"CONSILIENCE": BINARY}
    failed = []
    for heading, command in benchmarks(locomo, old, arguments.beam).items():
        names = arguments.names or [heading]
        if not any(name.lower() in heading.lower() for name in names):
            continue
        print(f"\n## {heading}\n", flush=True)
        if command is None:
            print("Skipped: needs --beam, --locomo, --old or CONSILIENCE_MEMORY_SERVER.")
        elif subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode:
            failed.append(heading)

    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
