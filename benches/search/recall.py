"""Measures retrieval quality on questions about conversations that span months.

The data set is LoCoMo (Maharana et al., ACL 2024). The table shows recall@5, @10 and @20 of the
turns that contain the answer, averaged over all questions. All methods get the same texts, but only
consilience also gets each turn's session, as its episode.

    python -m benches.search.recall locomo10.json [CONVERSATIONS]

Needs an installed model. The first run downloads another 90 MB for fastembed.
"""

import argparse
import json
import re
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from fastembed import TextEmbedding
from fastembed.common.model_description import ModelSource, PoolingType

from ..common.command import command, hide_model, require_model, run, scratch
from ..common.datasets import Conversation, Turns, read_locomo
from ..common.measure import Figures, print_table

MODEL, DIMENSIONS = "Xenova/all-MiniLM-L6-v2", 384
"""This is sentence-transformers/all-MiniLM-L6-v2 in the ONNX format."""
COUNTS = (5, 10, 20)

Search = Callable[[Turns, list[str]], Iterator[list[str]]]
"""Yields the ids of the best turns for each question, best first."""


def search_consilience(turns: Turns, questions: list[str]) -> Iterator[list[str]]:
    """Search with `consilience search`."""
    lines = []
    for turn, text in turns.items():
        session = turn.split(":")[0]
        lines.append(json.dumps({"pattern": turn, "text": text, "episodes": [session]}))
    with scratch() as directory:
        store = directory / "store"
        run(command(store, "load", "--as-observations", "-"), "\n".join(lines))
        for question in questions:
            search = command(store, "search", "--json", "--count", str(max(COUNTS)), "--", question)
            result = subprocess.run(search, stdout=subprocess.PIPE, check=False)
            if result.returncode != 1:  # 1 means that nothing was found.
                result.check_returncode()
            yield [json.loads(line)["pattern"] for line in result.stdout.splitlines()]


def search_fts5(turns: Turns, questions: list[str]) -> Iterator[list[str]]:
    """Search for any word of the question with SQLite, which ranks with BM25."""
    database = sqlite3.connect(":memory:")
    tokenizer = "tokenize = 'porter unicode61'"
    database.execute(f"CREATE VIRTUAL TABLE turns USING fts5(id UNINDEXED, text, {tokenizer})")
    database.executemany("INSERT INTO turns VALUES (?, ?)", turns.items())
    query = f"SELECT id FROM turns(?) ORDER BY rank LIMIT {max(COUNTS)}"
    for question in questions:
        words = " OR ".join(f'"{word}"' for word in re.findall(r"\w+", question))
        yield [turn for (turn,) in database.execute(query, [words])]


@cache
def load_model() -> TextEmbedding:
    """Load the model, downloading it on first use."""
    source = ModelSource(hf=MODEL)
    TextEmbedding.add_custom_model(MODEL, PoolingType.MEAN, True, source, DIMENSIONS)
    return TextEmbedding(MODEL)


def embed(texts: tuple[str, ...]) -> np.ndarray[Any, np.dtype[np.float32]]:
    """Return a unit vector for each text."""
    return np.array(list(load_model().embed(texts)))


def search_model(turns: Turns, questions: list[str]) -> Iterator[list[str]]:
    """Rank the turns by the cosine similarity of their embeddings to the question's."""
    ids = list(turns)
    for similarities in embed(tuple(questions)) @ embed(tuple(turns.values())).T:
        yield [ids[number] for number in np.argsort(-similarities)[: max(COUNTS)]]


def measure(search: Search, conversations: list[Conversation]) -> Figures:
    """Return the mean recall of one search method."""
    recalls = []
    for turns, questions in conversations:
        results = search(turns, [question for question, _ in questions])
        for (_, evidence), ranking in zip(questions, results, strict=True):
            hits = [len(evidence.intersection(ranking[:k])) for k in COUNTS]
            recalls.append(np.array(hits) / len(evidence))
    means = zip(COUNTS, np.mean(recalls, axis=0), strict=True)
    return {f"recall@{k}, %": 100 * recall for k, recall in means}


def main() -> None:
    """Print one column for each search method."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("locomo", type=Path)
    parser.add_argument("conversations", nargs="?", type=int, default=5)
    options = parser.parse_args()
    conversations = read_locomo(options.locomo)[: options.conversations]

    require_model()
    with_model = measure(search_consilience, conversations)
    hide_model()
    columns = {
        "`search`": measure(search_consilience, conversations),
        "with the model": with_model,
        "SQLite FTS5": measure(search_fts5, conversations),
        "all-MiniLM-L6-v2 alone": measure(search_model, conversations),
    }
    print_table(f"{sum(len(questions) for _, questions in conversations)} questions", columns)


if __name__ == "__main__":
    main()
