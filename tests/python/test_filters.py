"""Tests of the `filter` argument, and of how it differs from `metadata`."""

from datetime import UTC, datetime, timedelta, timezone
from types import MappingProxyType
from typing import Any

import pytest

from consilience import InvalidError, Pattern, Space

START = datetime(2020, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)
METADATA: dict[str, dict[str, object] | None] = {
    "a": {"user": "ada", "year": 2019, "tags": ["work"]},
    "b": {"user": "ben", "year": 2020, "tags": ["work", "travel"]},
    "c": {"user": "ada", "year": 2024.5, "tags": [], "$price": 3},
    "d": {"user": None, "year": {"$gte": 2020}},
    "e": None,
}


@pytest.fixture(autouse=True)
def patterns(space: Space) -> None:
    """Write one pattern per day, each less similar to `[1, 0]` than the one before."""
    for number, (id, metadata) in enumerate(METADATA.items()):
        at = START + number * DAY
        space.observe(id, text="It rains.", embedding=[1, number], metadata=metadata, at=at)


def ids(patterns: list[Pattern]) -> str:
    return "".join(pattern.id for pattern in patterns)


def hit_ids(hits: list[tuple[Pattern, float]]) -> str:
    return "".join(sorted(pattern.id for pattern, _ in hits))


@pytest.mark.parametrize(
    ("filter", "expected"),
    [
        ({}, "abcde"),
        ({"user": "ada"}, "ac"),
        ({"user": {"$eq": None}}, "d"),
        ({"$$price": 3.0}, "c"),
        ({"tags": {"$in": ["travel", "home"]}}, "b"),
        ({"user": {"$in": {"ada", "ben"}}}, "abc"),
        ({"user": {"$in": ()}}, ""),
        ({"year": {"$gte": 2020}}, "bc"),
        ({"year": {"$gt": 2019, "$lte": 2024}}, "b"),
        ({"user": {"$lt": "b"}, "tags": "work"}, "a"),
        ({"$or": [{"user": "ben"}, {"$and": [{"user": "ada"}, {"year": {"$gt": 2020}}]}]}, "bc"),
        (MappingProxyType({"year": MappingProxyType({"$lt": 2020})}), "a"),
        ({"$observed": {"$gte": "2020-01-04T00:00:00Z"}}, "de"),
        ({"$observed": {"$gte": START + DAY, "$lt": START + 3 * DAY}}, "bc"),
        ({"$observed": {"$lte": (START + DAY).astimezone(timezone(timedelta(hours=-5)))}}, "ab"),
        ({"$observed": {"$lte": datetime.fromtimestamp(START.timestamp())}}, "a"),
        ({"$or": ({"$observed": {"$gt": START + 3 * DAY}}, {"user": "ben"})}, "be"),
    ],
)
def test_every_query_applies_a_filter(space: Space, filter: Any, expected: str) -> None:
    assert ids(space.matching(filter=filter)) == expected
    assert hit_ids(space.search("rain", filter=filter)) == expected
    assert hit_ids(space.search("rain", vector=[1, 0], filter=filter)) == expected
    assert hit_ids(space.similar([1, 0], filter=filter)) == expected
    assert hit_ids(space.similar([1, 0], 1, filter=filter)) == expected[:1]


@pytest.mark.parametrize(
    "selection",
    [{}, {"metadata": {}}, {"metadata": {"user": "ada"}}, {"filter": {"year": {"$gte": 2020}}}],
)
def test_an_empty_query_finds_nothing(space: Space, selection: dict[str, Any]) -> None:
    assert space.search("", **selection) == []
    assert space.search(" ", vector=[], **selection) == []
    assert space.search("", vector=[1, 0], **selection) == space.similar([1, 0], **selection) != []
    with pytest.raises(InvalidError, match="0 dimensions"):
        space.similar([], **selection)


def test_a_hybrid_search_refuses_a_vector_of_another_length(space: Space) -> None:
    with pytest.raises(InvalidError, match="3 dimensions"):
        space.search("rain", vector=[1, 2, 3])


def test_metadata_has_no_operators(space: Space) -> None:
    literal = {"year": {"$gte": 2020}}
    with pytest.raises(InvalidError, match="filter="):
        space.search("rain", metadata=literal)
    with pytest.raises(InvalidError, match="filter="):
        space.similar([1, 0], metadata=literal)
    assert ids(space.matching(filter={"$fields": literal})) == "d"
    assert ids(space.matching(metadata={"$price": 3})) == "c"


def test_a_pattern_must_match_both_metadata_and_filter(space: Space) -> None:
    ada = {"user": "ada"}
    recent = {"year": {"$gte": 2020}}
    assert ids(space.matching(ada, filter=recent)) == "c"
    assert hit_ids(space.search("rain", metadata=ada, filter=recent)) == "c"
    assert hit_ids(space.similar([1, 0], metadata=ada, filter=recent)) == "c"


def test_a_query_without_criteria_does_not_list_everything(space: Space) -> None:
    assert space.search("") == []
    with pytest.raises(InvalidError, match="needs `metadata` or `filter`"):
        space.matching(None)


@pytest.mark.parametrize(
    ("filter", "error", "message"),
    [
        ("user", InvalidError, "expected a JSON object"),
        ({"year": {"$near": 1}}, InvalidError, r'unknown operator "\$near"'),
        ({"tags": ["work"]}, InvalidError, r"use \$in"),
        ({"$or": {"user": "ada"}}, InvalidError, "needs a list"),
        ({"$observed": {"$gte": "yesterday"}}, InvalidError, "is not a time"),
        ({"year": {"$gt": float("nan")}}, ValueError, "JSON"),
        ({"created": {"$gte": START}}, TypeError, "type datetime"),
    ],
)
def test_a_malformed_filter_is_rejected(
    space: Space, filter: Any, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        space.matching(filter=filter)
    with pytest.raises(error, match=message):
        space.search("rain", filter=filter)
    with pytest.raises(error, match=message):
        space.similar([1, 0], filter=filter)
