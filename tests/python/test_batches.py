"""Tests of dicts, columns and numpy values as input, and of the warnings about likely mistakes."""

import json

import numpy as np
import pytest

import consilience
from consilience import InvalidError

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def test_a_pattern_survives_a_round_trip_through_json(space):
    space.observe("a", text="t", episodes=["e"], embedding=[0.1], confidence=0.5, metadata={"n": 1})
    row = json.loads(json.dumps(space["a"].to_dict())) | {"id": "b"}
    assert space.observe_all([row, {"pattern": "c", "text": "u"}]) == 2
    assert space["b"].to_dict() == row


@pytest.mark.parametrize("row", [{"text": "t"}, {"id": "b", "txet": "t"}, "b"])
def test_a_bad_row_fails_the_whole_batch(space, row):
    with pytest.raises((TypeError, InvalidError)):
        space.observe_all([{"id": "a", "text": "t"}, row])
    assert len(space) == 0


@pytest.mark.parametrize(
    "convert",
    [np.float32, np.float16, np.asfortranarray, np.ndarray.tolist, lambda m: m.astype(">f4")],
)
def test_columns_store_the_same_as_rows(space, convert):
    matrix = np.arange(6.0).reshape(2, 3)
    ids, texts, metadata = ["a", "b"], ["tea", "ü"], [{"z": 0.1, "a": 2**63}, {}]
    assert (
        space.observe_columns(
            np.array(ids), texts=texts, embeddings=convert(matrix), metadata=metadata
        )
        == 2
    )
    keys = ["id", "text", "embedding", "metadata"]
    assert space.observe_all(dict(zip(keys, row)) for row in zip(ids, texts, matrix, metadata)) == 0


@pytest.mark.parametrize(
    "columns",
    [
        {},
        {"texts": ["one"]},
        {"texts": "ab"},
        {"embeddings": np.ones(2)},
        {"embeddings": np.ones((3, 2))},
        {"embeddings": np.ones((2, 0))},
        {"embeddings": [[1], [1, 2]]},
        {"embeddings": [[1], [np.nan]]},
        {"metadata": {"x": 1, "y": 2}},
    ],
)
def test_bad_columns_store_nothing(space, columns):
    with pytest.raises((TypeError, ValueError)):
        space.observe_columns(["a", "b"], **columns)
    assert len(space) == 0


def test_numpy_scalars_work_in_metadata_and_filters(space):
    space.observe("a", metadata={"n": np.int64(3), "x": [np.float32(0.1)], "b": np.True_})
    assert space["a"].metadata == {"n": 3, "x": [0.1], "b": True}
    assert len(space.matching({"b": np.True_}, filter={"n": {"$gt": np.int8(2)}})) == 1


def test_an_operator_in_metadata_is_refused(space):
    space.observe("a", metadata={"n": 3, "$ref": "x"})
    assert len(space.matching({"$ref": "x"})) == 1
    with pytest.raises(consilience.InvalidError, match="filter="):
        space.matching({"n": {"$gt": 2}})


@pytest.mark.parametrize("is_reopened", [False, True])
@pytest.mark.parametrize(
    "use",
    [
        lambda space: space.observe("b", embedding=[1, 2, 3]),
        lambda space: space.observe_all([{"id": "b", "embedding": [1, 2, 3]}]),
        lambda space: space.observe_columns(["b"], embeddings=[[1, 2, 3]]),
    ],
)
def test_other_dimensions_warn_once_for_each_space(tmp_path, use, is_reopened):
    store = consilience.open(tmp_path, connect=False)
    for name in "xy":
        store[name].observe("a", embedding=[1, 2])
    if is_reopened:
        store.close()
        store = consilience.open(tmp_path, connect=False)
    with store:
        for name in "xy":
            with pytest.warns(UserWarning, match="2 and 3 dimensions"):
                use(store[name])
            use(store[name])
