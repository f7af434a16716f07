"""Compares `consilience.Memory` with Chroma, from inserting texts to answering questions.

    pip install ./src/python chromadb "tokenizers<0.23"
    python benches/memory.py locomo10.json

Both use their default model, which the first run downloads. The texts are the turns of the first
conversation in LoCoMo: see `questions.py`. Each store runs in a process of its own.
"""

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import mean, median

import chromadb
from chromadb.config import Settings

import consilience

RESULTS = 10

Search = Callable[[str], list[str]]


def fill_consilience(folder: str, texts: list[str]) -> Search:
    """Store each text with a durable write of its own."""
    memory = consilience.Memory(consilience.open(folder, connect=False))
    for text in texts:
        memory.remember(text)
    return lambda question: [fact.text for fact in memory.search(question, RESULTS)]


def fill_chroma(folder: str, texts: list[str]) -> Search:
    """Store all texts in one batch."""
    client = chromadb.PersistentClient(folder, Settings(anonymized_telemetry=False))
    collection = client.create_collection("texts")
    collection.add(ids=[str(number) for number in range(len(texts))], documents=texts)

    def search(question: str) -> list[str]:
        [ids] = collection.query(query_texts=[question], n_results=RESULTS, include=[])["ids"]
        return [texts[int(id)] for id in ids]

    return search


STORES = {"consilience": fill_consilience, "Chroma": fill_chroma}


def print_row(path: str, name: str) -> None:
    """Measure one store."""
    data = json.loads(Path(path).read_bytes())[0]
    sessions = [turns for turns in data["conversation"].values() if isinstance(turns, list)]
    texts = {
        turn["dia_id"]: f"{turn['speaker']}: {turn['text']}".strip()
        for turns in sessions
        for turn in turns
    }
    questions = [entry for entry in data["qa"] if texts.keys() & entry["evidence"]]

    with tempfile.TemporaryDirectory() as folder:
        # This downloads and loads the model.
        STORES[name](f"{folder}/warm-up", ["text"])("question")

        start = time.perf_counter()
        search = STORES[name](f"{folder}/store", list(texts.values()))
        search(questions[0]["question"])
        first_answer = time.perf_counter() - start

        times, recalls = [], []
        for entry in questions:
            start = time.perf_counter()
            found = search(entry["question"])
            times.append(time.perf_counter() - start)
            recalls.append(mean(texts[id] in found for id in texts.keys() & entry["evidence"]))

    cells = f"{first_answer:.1f} s | {1000 * median(times):.1f} ms | {100 * mean(recalls):.1f} %"
    print(f"| {name} | {len(texts)} | {len(questions)} | {cells} |")


def main() -> None:
    """Print the table, or only the row of the store in the second argument."""
    match sys.argv[1:]:
        case [path, name]:
            print_row(path, name)
        case [path]:
            consilience.Model.install()
            print(
                f"| | texts | questions | until the first answer | a question | recall@{RESULTS} |"
            )
            print("|---|---:|---:|---:|---:|---:|", flush=True)
            for name in STORES:
                subprocess.run([sys.executable, __file__, path, name], check=True)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
