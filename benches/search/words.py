"""Compares full-text search with tantivy: the time of a query, and the cost of the index.

    git clone --depth 1 https://github.com/mohammadtavakoli78/BEAM
    python -m benches.search.words BEAM/chats/100K [TEXTS...]

Each text is a random run of 25 words from BEAM's conversations. The queries are its questions, and
three words of each. Any word may match. Each query is asked once, and reads the ten best texts.
"""

import argparse
import json
import random
import re
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median, quantiles

import tantivy

import consilience

from ..common.command import command, hide_model, megabytes, run, scratch, write_lines
from ..common.datasets import read_beam
from ..common.measure import Figures, in_new_process, print_comparison, seconds

WORDS_PER_TEXT, TEXTS_PER_EPISODE, RESULTS = 25, 20, 10
# The query of the commands, and of the warm-up.
FIRST_QUERY = "first project"
# Background work after opening a store would count as the CPU time of a query.
SETTLE_SECONDS = 2

Queries = dict[str, list[str]]


def write_texts(beam: Path, path: Path, count: int) -> Queries:
    """Write the texts as observations, and return the distinct queries of each kind."""
    messages, questions = read_beam(beam)
    words = [word for message in messages for word in message.split()]
    source = random.Random(1)

    def observation(number: int) -> object:
        start = source.randrange(len(words) - WORDS_PER_TEXT)
        return {
            "pattern": f"t{number}",
            "episodes": [f"e{number // TEXTS_PER_EPISODE}"],
            "text": " ".join(words[start : start + WORDS_PER_TEXT]),
        }

    write_lines(path, map(observation, range(count)))

    # All sizes get the same queries. Lowercase words contain none of tantivy's query syntax.
    source.seed(1)
    whole = [re.findall("[a-z]+", question.lower()) for question in questions]
    short = [source.sample(question, 3) for question in whole if len(question) >= 3]
    kinds = {"a question": whole, "three words": short}
    return {kind: list(dict.fromkeys(map(" ".join, batch))) for kind, batch in kinds.items()}


def build_ours(texts: Path, store: Path) -> Figures:
    """Measure the first search of a store, which builds the index, and the next one."""
    run(command(store, "load", "--as-observations", texts))
    first = run(command(store, "search", FIRST_QUERY))
    second = run(command(store, "search", FIRST_QUERY))
    return {
        "index build, s": first.seconds,
        "index build, CPU time, s": first.cpu_seconds,
        "index size, MB": megabytes(store.glob("index/search-*")),
        "peak memory of the first `search`, MB": first.peak_megabytes,
        "`search` in the next process, ms": 1000 * second.seconds,
    }


def build_tantivy(texts: Path, directory: Path) -> Figures:
    """Index and store the texts with one thread. Like ours, the index has no word positions."""
    with texts.open(encoding="utf-8") as file:
        documents = [tantivy.Document(text=json.loads(line)["text"]) for line in file]
    schema = tantivy.SchemaBuilder()
    schema.add_text_field("text", stored=True, tokenizer_name="en_stem", index_option="freq")
    directory.mkdir()

    start, cpu_start = time.perf_counter(), time.process_time()
    writer = tantivy.Index(schema.build(), str(directory)).writer(num_threads=1)
    for document in documents:
        writer.add_document(document)
    writer.commit()
    writer.wait_merging_threads()
    return {
        "index build, s": time.perf_counter() - start,
        "index build, CPU time, s": time.process_time() - cpu_start,
        # Our texts are in the log, so tantivy's do not count either.
        "index size, MB": megabytes(set(directory.iterdir()) - set(directory.glob("*.store"))),
    }


def time_queries(ours: Path, theirs: Path, queries: Queries) -> list[Figures]:
    """Return our CPU times and tantivy's. The engines take turns."""
    index = tantivy.Index.open(str(theirs))
    searcher = index.searcher()
    with consilience.open(ours, connect=False) as store:
        space = store["default"]

        def search_ours(query: str) -> list[object]:
            return [pattern.text for pattern, _ in space.search(query, RESULTS)]

        def search_tantivy(query: str) -> list[object]:
            hits = searcher.search(index.parse_query(query, ["text"]), RESULTS, count=False).hits
            return [searcher.doc(address) for _, address in hits]

        engines: dict[Callable[[str], object], Figures] = {search_ours: {}, search_tantivy: {}}
        for search in engines:
            assert search(FIRST_QUERY)
        time.sleep(SETTLE_SECONDS)

        for kind, batch in queries.items():
            rounds = [
                [1000 * seconds(partial(search, query), time.process_time) for search in engines]
                for query in batch
            ]
            for figures, times in zip(engines.values(), zip(*rounds, strict=True), strict=True):
                figures[f"{kind}, median, ms"] = median(times)
                figures[f"{kind}, 95th percentile, ms"] = quantiles(times, n=20)[-1]
        return list(engines.values())


def main() -> None:
    """Print one table for each number of texts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("beam", type=Path)
    parser.add_argument("texts", nargs="*", type=int, default=[100_000, 1_000_000])
    options = parser.parse_args()
    hide_model()

    for count in options.texts:
        with scratch() as directory:
            texts, store, index = (directory / name for name in ("texts", "store", "tantivy"))
            queries = in_new_process(write_texts, options.beam, texts, count)
            our_index = build_ours(texts, store)
            their_index = in_new_process(build_tantivy, texts, index)
            ours, theirs = in_new_process(time_queries, store, index, queries)
        print_comparison(f"{count:,} texts", ours | our_index, {"tantivy": theirs | their_index})


if __name__ == "__main__":
    main()
