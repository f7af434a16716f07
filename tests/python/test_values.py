"""The values that nodes have written concurrently."""

import json
import pickle
import random
from pathlib import Path

import pytest

import consilience


@pytest.mark.parametrize("seed", range(5))
def test_a_pattern_and_its_history_have_each_value_of_the_dump(seed: int, tmp_path: Path) -> None:
    numbers = random.Random(seed)
    dump = tmp_path / "dump"
    with consilience.in_memory() as store:
        for _ in range(3):
            with consilience.in_memory() as node:
                node["default"].observe(
                    "p",
                    label=f"label {numbers.randrange(4)}",
                    text=f"text {numbers.randrange(4)}",
                    embedding=[numbers.randrange(4) - 0.5, 0.1],
                    metadata={"number": numbers.randrange(4)},
                    confidence=numbers.randrange(1, 5) / 5,
                    strength=numbers.randrange(1, 5) / 8,
                )
                node.dump(dump)
            store.load(dump)
        store.dump(dump)
        pattern = store["default"]["p"]
        past = [each for change in store["default"].history("p") for each in change.values]

    lines = map(json.loads, dump.read_text().splitlines())
    line = next(line for line in lines if line.get("pattern") == "p")
    expected = []
    for event in line["events"]:
        opinion, description = event["opinion"], event["description"]
        fields = {
            "label": description["label"],
            "text": line["texts"][description["text"]],
            "embedding": line["embeddings"][description["embedding"]],
            "metadata": json.loads(line["metadata"][description["metadata"]]),
            "confidence": opinion["confidence"],
            "strength": opinion["strength"],
        }
        expected += [(field, value, opinion["replica"]) for field, value in fields.items()]

    assert len(expected) == 18
    for values in [pattern.values, pickle.loads(pickle.dumps(pattern)).values, past]:
        listed = [(each.field, each.value, each.replica) for each in values]
        assert sorted(listed, key=repr) == sorted(expected, key=repr)
