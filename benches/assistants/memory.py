"""Compares `consilience.Memory` with Chroma, from inserting texts to answering questions.

    python -m benches.assistants.memory locomo10.json

Ours uses the installed model, and Chroma downloads its own. The texts are the turns of the first
conversation in LoCoMo. Each store runs in a process of its own.
"""

import argparse
import time
from collections.abc import Callable
from pathlib import Path
from statistics import mean, median

import chromadb
from chromadb.config import Settings

import consilience

from ..common.command import require_model, scratch
from ..common.datasets import Conversation, read_locomo
from ..common.measure import Figures, in_new_process, print_table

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


def measure(name: str, conversation: Conversation) -> Figures:
    """Measure one store."""
    texts, questions = conversation
    with scratch() as folder:
        # This downloads and loads the model.
        STORES[name](f"{folder}/warm-up", ["text"])("question")

        start = time.perf_counter()
        search = STORES[name](f"{folder}/store", list(texts.values()))
        search(questions[0][0])
        first_answer = time.perf_counter() - start

        times, recalls = [], []
        for question, evidence in questions:
            start = time.perf_counter()
            found = search(question)
            times.append(time.perf_counter() - start)
            recalls.append(mean(texts[id] in found for id in evidence))

        # This closes the store before its directory is deleted.
        del search

    return {
        "until the first answer, s": first_answer,
        "a further question, ms": 1000 * median(times),
        f"recall@{RESULTS}, %": 100 * mean(recalls),
    }


def main() -> None:
    """Print one column for each store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("locomo", type=Path)
    conversation = read_locomo(parser.parse_args().locomo)[0]
    require_model()

    title = f"{len(conversation.turns)} texts, {len(conversation.questions)} questions"
    print_table(title, {name: in_new_process(measure, name, conversation) for name in STORES})


if __name__ == "__main__":
    main()
