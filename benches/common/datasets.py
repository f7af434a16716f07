"""Reads public data sets, which are not part of this repository."""

import gzip
import json
from pathlib import Path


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
