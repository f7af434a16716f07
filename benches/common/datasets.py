"""Reads the data sets. BEAM and LoCoMo are not part of this repository."""

import gzip
import json
import re
from pathlib import Path
from typing import Any, NamedTuple

Turns = dict[str, str]
"""The texts by id. The id of the seventh turn of the third session is `D3:7`."""


class Conversation(NamedTuple):
    """One conversation of LoCoMo."""

    turns: Turns
    questions: list[tuple[str, set[str]]]
    """Each question, with the ids of the turns that answer it."""


def read_facts(name: str) -> Any:
    """Return one of the files in `benches/data`."""
    return json.loads((Path(__file__).parents[1] / f"data/{name}.json").read_bytes())


def read_locomo(path: Path) -> list[Conversation]:
    """Read the file `data/locomo10.json` of https://github.com/snap-research/locomo."""
    conversations = []
    for sample in json.loads(path.read_bytes()):
        turns, questions = {}, []
        for session in sample["conversation"].values():
            for turn in session if isinstance(session, list) else []:
                image = f" [image: {turn['blip_caption']}]" if turn.get("blip_caption") else ""
                turns[turn["dia_id"]] = f"{turn['speaker']}: {turn['text']}{image}".strip()
        for entry in sample["qa"]:
            # Some evidence strings contain several ids, and some ids match no turn.
            evidence = turns.keys() & re.findall(r"D\d+:\d+", " ".join(entry["evidence"]))
            if evidence:
                questions.append((entry["question"], evidence))
        conversations.append(Conversation(turns, questions))
    return conversations


def read_beam(directory: Path) -> tuple[list[str], list[str]]:
    """Return the messages and the questions of the BEAM conversations in a directory.

    A conversation is a subdirectory, as in `chats/100K` of the authors' repository, or a file
    `*.json.gz` of the form `{"messages": [{"text": ...}], "questions": [{"question": ...}]}`.
    """
    messages, questions = [], []
    for path in sorted(directory.glob("*/chat.json")):
        for batch in json.loads(path.read_bytes()):
            messages += [message["content"] for turn in batch["turns"] for message in turn]
        kinds = json.loads((path.parent / "probing_questions/probing_questions.json").read_bytes())
        questions += [entry["question"] for kind in kinds.values() for entry in kind]

    for path in sorted(directory.glob("*.json.gz")):
        data = json.loads(gzip.decompress(path.read_bytes()))
        messages += [message["text"] for message in data["messages"]]
        questions += [entry["question"] for entry in data["questions"]]

    if not messages:
        raise SystemExit(f"no BEAM conversations in {directory}")
    return messages, questions
