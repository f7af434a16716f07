"""Measures whether `search` and the hook return the right facts.

    python -m benches.assistants.relevance [tuning|final] [--errors]

Each data set has 150 facts about one developer and four projects, with questions and prompts. A
language model wrote and labelled them. The thresholds in the code were chosen on `tuning`.
Each set also runs with model-written search words at the end of each fact.
A further set has private facts in six languages, with unrelated prompts and related ones.
The prompts have no session, which would add the user's preferences.

Everything runs with the installed model, and then without one. The questions about time assume the
date in the data set, so this needs `faketime`.
"""

import argparse
import json
import re
import subprocess
from collections import Counter
from datetime import date
from pathlib import Path
from typing import Any

from ..common.command import command, hide_model, require_model, scratch
from ..common.datasets import read_facts

TOP = 3


class Store:
    """Runs the command on one store, on the day that the data set assumes."""

    def __init__(self, directory: Path, today: str) -> None:
        self.command = command(directory / "store")
        self.directory = directory
        self.today = today

    def run(self, *arguments: str, stdin: str = "", time: str = "", project: str = "") -> str:
        line = ["faketime", time or f"{self.today} 18:00", *self.command, *arguments]
        directory = self.directory / project
        result = subprocess.run(
            line, input=stdin, capture_output=True, text=True, check=False, cwd=directory
        )
        if result.returncode > 1:
            raise RuntimeError(result.stderr)
        return result.stdout


def load(store: Store, facts: list[dict[str, Any]]) -> None:
    """States each fact on its day, in the repository of its project."""
    for number, fact in enumerate(facts):
        project = fact["project"] or ""
        if project:
            (store.directory / project / ".git").mkdir(parents=True, exist_ok=True)
        time = f"{fact['date']} 12:{number // 60:02}:{number % 60:02}"
        about = ["--about", fact["entity"], "--type", fact["type"]]
        store.run("remember", *about, "--", fact["text"], time=time, project=project)


def ask(store: Store, data: dict[str, Any], show_errors: bool) -> None:
    asked: Counter[str] = Counter()
    answered: Counter[str] = Counter()
    for question in data["questions"]:
        output = store.run("search", "--json", "--count", str(TOP), question["text"])
        results = [json.loads(line) for line in output.splitlines()]
        answers = {fact["text"] for fact in data["facts"] if fact["id"] in question["answers"]}
        is_answered = any(result["text"] in answers for result in results)
        asked[question["kind"]] += 1
        answered[question["kind"]] += is_answered
        if show_errors and not is_answered:
            print(" ", question["text"], [result["text"] for result in results])
    for kind, count in asked.items():
        print(f"{kind} questions, right in the top {TOP}: {answered[kind]} of {count}")


def prompt(store: Store, directory: Path, data: dict[str, Any], show_errors: bool) -> None:
    lines = relevant_lines = foreign_lines = helped = 0
    for entry in data["prompts"]:
        working_directory = directory / (entry["project"] or "")
        working_directory.mkdir(exist_ok=True)
        # In a session, the standing preferences would be added, whatever the prompt.
        hook = {"prompt": entry["text"], "cwd": str(working_directory)}
        output = store.run("recall", stdin=json.dumps(hook))

        shown = [fact for fact in data["facts"] if fact["text"] in output]
        relevant = [fact for fact in shown if fact["id"] in entry["relevant"]]
        lines += len(re.findall("^- ", output, re.MULTILINE))
        relevant_lines += len(relevant)
        helped += bool(relevant)
        for fact in shown:
            is_foreign = fact["project"] not in (None, entry["project"])
            is_named = is_foreign and letters(fact["project"]) in letters(entry["text"])
            foreign_lines += is_foreign and not is_named
            if show_errors and fact not in relevant:
                print(" ", entry["project"], entry["text"], "->", fact["entity"], fact["text"])

    could_help = sum(bool(entry["relevant"]) for entry in data["prompts"])
    print(f"relevant lines of the hook: {relevant_lines} of {lines}")
    print(f"lines about another project: {foreign_lines}")
    print(f"prompts helped, of those with a relevant fact: {helped} of {could_help}")


def languages(show_errors: bool) -> None:
    data = read_facts("languages").values()
    with scratch() as directory:
        store = Store(directory, date.today().isoformat())
        for fact in (fact for language in data for fact in language["facts"]):
            store.run("remember", fact)
        store.run("search", "this embeds the facts")

        for kind in ("unrelated", "related"):
            texts = [text for language in data for text in language[kind]]
            outputs = [store.run("recall", stdin=text) for text in texts]
            print(f"{kind} prompts that get a fact: {sum(map(bool, outputs))} of {len(texts)}")
            for text, output in zip(texts, outputs, strict=True):
                if show_errors and bool(output) != (kind == "related"):
                    print(" ", text, "->", output)


def with_search_words(data: dict[str, Any], words: list[str]) -> dict[str, Any]:
    pairs = zip(data["facts"], words, strict=True)
    return data | {"facts": [fact | {"text": f"{fact['text']} ({own})"} for fact, own in pairs]}


def letters(text: str) -> str:
    return "".join(filter(str.isalnum, text.lower()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", nargs="?", choices=["tuning", "final"], default="final")
    parser.add_argument("--errors", action="store_true", help="print the wrong results")
    options = parser.parse_args()
    plain = read_facts(f"memories-{options.data}")
    extended = with_search_words(plain, read_facts("search-words")[options.data])

    for title, prepare in [("With the model", require_model), ("Without a model", hide_model)]:
        prepare()
        for variant, data in [("with search words", extended), ("plain facts", plain)]:
            print(f"\n{title}, {variant}:")
            with scratch() as directory:
                store = Store(directory, data["today"])
                load(store, data["facts"])
                ask(store, data, options.errors)
                prompt(store, directory, data, options.errors)
        languages(options.errors)


if __name__ == "__main__":
    main()
