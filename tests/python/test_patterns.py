"""Writing and reading patterns."""

import array
import pickle
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import consilience
from consilience import Change, Observation, Space

VECTOR = [0.5, -0.25, 1.0]


def test_observed_fields_are_read_back(space: Space) -> None:
    at = datetime(2026, 11, 1, 12, 30, tzinfo=timezone(timedelta(hours=2)))
    space.observe(
        "units",
        text="Use metres and °C.",
        episodes=["chat-2", "chat-1"],
        label="metric units",
        embedding=VECTOR,
        confidence=0.7,
        strength=0.4,
        at=at,
    )
    pattern = space["units"]
    assert (pattern.id, pattern.text) == ("units", "Use metres and °C.")
    assert pattern.episodes == ["chat-1", "chat-2"]
    assert pattern.label == "metric units"
    assert pattern.embedding is not None
    assert pattern.embedding.tolist() == VECTOR
    assert pattern.confidence == pattern.highest_confidence == 0.7
    assert pattern.strength == 0.4
    assert pattern.last_observed == at.astimezone(UTC)
    assert not pattern.is_conflict
    assert pattern.other_texts == []


def test_observations_merge_into_the_existing_pattern(space: Space) -> None:
    space.observe("units", text="Use metres.", episodes=["chat-1"])
    space.observe("units", episodes=(each for each in ["chat-2"]))
    space.cite("units", {"chat-3"})
    assert space.retract("units", ["chat-1"])
    assert not space.retract("units", ["chat-1"])
    assert space["units"].text == "Use metres."
    assert space["units"].episodes == ["chat-2", "chat-3"]
    assert space.citing("chat-3") == ["units"]


@pytest.mark.parametrize(
    "make",
    [
        list,
        tuple,
        iter,
        lambda vector: array.array("f", vector),
        lambda vector: memoryview(array.array("d", vector)),
        lambda vector: np.array(vector, dtype=np.float16),
        lambda vector: np.array(vector, dtype=np.float32),
        lambda vector: np.array(vector, dtype=np.float64),
        lambda vector: np.array(vector, dtype=">f4"),
        lambda vector: np.repeat(np.array(vector, dtype=np.float32), 2)[::2],
    ],
)
def test_embeddings_accept_iterables_and_buffers(
    space: Space, make: Callable[[list[float]], Any]
) -> None:
    space.observe("p", embedding=make(VECTOR))
    embedding = space["p"].embedding
    assert embedding is not None
    assert embedding.tolist() == VECTOR
    assert [pattern.id for pattern, _ in space.similar(make(VECTOR), 1)] == ["p"]


def test_numpy_reads_an_embedding_without_a_copy(space: Space) -> None:
    space.observe("p", embedding=VECTOR)
    pattern = space["p"]
    first, second = np.asarray(pattern.embedding), np.asarray(pattern.embedding)
    del pattern
    assert first.dtype == np.float32
    assert np.shares_memory(first, second)
    assert not first.flags.writeable
    assert first.tolist() == VECTOR


@pytest.mark.parametrize(
    ("embedding", "message"),
    [
        ([1.0, float("nan")], 'pattern "p": embedding has NaN or infinity at dimension 1'),
        (np.array([np.inf]), 'pattern "p": embedding has NaN or infinity at dimension 0'),
        ([1e300], 'pattern "p": embedding has NaN or infinity at dimension 0'),
        ([], "embedding has 0 dimensions"),
        (np.zeros(5000), "embedding has 5000 dimensions"),
        (np.zeros((1, 3)), r"must be one-dimensional, but has shape \[1, 3\]"),
        (np.zeros((2, 2), dtype=np.float32)[0:1], r"but has shape \[1, 2\]"),
        ("1,2", "a list or an array of numbers, not str"),
        (b"\0\0\0\0", "a list or an array of numbers, not bytes"),
        (["a"], "a list or an array of numbers"),
        (7, "a list or an array of numbers, not int"),
    ],
)
def test_an_invalid_embedding_raises_a_descriptive_error(
    space: Space, embedding: Any, message: str
) -> None:
    with pytest.raises((ValueError, TypeError), match=message):
        space.observe("p", embedding=embedding)
    assert len(space) == 0


@pytest.mark.parametrize(
    "text", ["Zürich", "日本語のメモ", "שלום עולם", "👩‍👩‍👧 café", "a\r\n\tb ", "\ufeff"]
)
def test_unicode_text_round_trips(space: Space, text: str) -> None:
    space.observe(text, text=text, label=text, episodes=[text])
    pattern = space[text]
    assert (pattern.id, pattern.text, pattern.label, pattern.episodes) == (text, text, text, [text])


@pytest.mark.parametrize(
    ("fields", "error", "message"),
    [
        ({"text": "half a letter: \ud83d"}, UnicodeEncodeError, "surrogates not allowed"),
        ({"text": "x" * 65_537}, consilience.InvalidError, "text"),
        ({"episodes": "chat-1"}, TypeError, "a list of str, not a str"),
        ({"confidence": 80}, consilience.InvalidError, "between 0 and 1, not 80"),
        ({"text": "a", "at": 1.5}, TypeError, "at must be a datetime"),
        ({}, consilience.InvalidError, "needs at least one of text, episodes"),
        ({"episodes": [""]}, consilience.InvalidError, "episode id is empty"),
        ({"confidence": float("nan")}, consilience.InvalidError, "NaN"),
        ({"confidance": 1}, TypeError, "confidance"),
    ],
)
def test_an_invalid_field_raises_a_descriptive_error(
    space: Space, fields: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        space.observe("p", **fields)
    assert len(space) == 0


def test_a_space_reads_like_a_collection(space: Space) -> None:
    assert space.observe_all(Observation(f"p{n}", text=f"number {n}") for n in range(300)) == 300
    assert len(space) == 300
    assert {pattern.id for pattern in space} == set(space.ids()) == {f"p{n}" for n in range(300)}
    assert "p7" in space
    assert all(pattern in space for pattern in space)
    assert "p300" not in space
    assert space.get("p300") is None
    assert space.get("p300", "nothing") == "nothing"
    with pytest.raises(KeyError, match="p300"):
        space["p300"]
    with pytest.raises(TypeError, match="must be a str, not int"):
        space[7]  # type: ignore[index]
    for pattern in space:
        space.remove(pattern)
    assert len(space) == 0
    assert not space.remove("p7")


def test_a_batch_is_atomic(space: Space) -> None:
    with pytest.raises(consilience.InvalidError, match='pattern "second"'):
        space.observe_all([Observation("first", text="a"), Observation("second", text="")])
    with pytest.raises(TypeError):
        space.observe_all([Observation("first", text="a"), "second"])  # type: ignore[list-item]
    assert len(space) == 0
    space.observe_all([Observation("first", text="a"), Observation("second", text="b")])
    assert space.remove_all(["first", "second", "third"]) == 2
    with pytest.raises(TypeError, match="not a str"):
        space.remove_all("first")


def test_nothing_is_left_of_an_erased_pattern(tmp_path: Path) -> None:
    with consilience.open(tmp_path / "store", connect=False) as store:
        store["default"].observe("door", text="The code is 4711.")
        assert store["default"].erase(["door"])
        assert "door" not in store["default"]
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert files and all(b"4711" not in path.read_bytes() for path in files)


def test_patterns_are_found(space: Space) -> None:
    space.observe("rain", text="Walks when the rain stops.", embedding=[1.0, 0.1])
    space.observe("tea", text="Drinks tea.", embedding=[0.1, 1.0])
    space.observe("green tea", text="Drinks green tea.", embedding=[0.1, 1.01])
    with pytest.raises(consilience.InvalidError, match="3 dimensions, .* have 2"):
        space.similar([1.0, 0.0, 0.0])
    [(best, cosine), *_] = space.similar([1.0, 0.0])
    assert best.id == "rain"
    assert 0.99 < cosine <= 1
    assert [pattern.id for pattern, _ in space.search("walk rain")] == ["rain"]
    belief = max(space.current_beliefs(), key=lambda belief: len(belief.members))
    assert sorted(belief.members) == ["green tea", "tea"]
    assert belief.pattern.id in belief.members


def test_forget_removes_nothing_that_it_could_not_bring_back(space: Space) -> None:
    space.cite("large", [str(number) for number in range(65_536)])
    with pytest.raises(consilience.InvalidError, match="trash"):
        space.forget(["large"], "ada")
    assert space.get("large") is not None


def test_a_belief_combines_similar_patterns_and_keeps_its_id(space: Space) -> None:
    # The cosine similarity is 0.87, just above the default threshold.
    space.observe("tea", embedding=[1.0, 0.0], episodes=["1"])
    space.observe("green tea", embedding=[0.87, 0.493], episodes=["2"])
    space.observe("walks", text="Has no embedding.")
    tea, walks = space.current_beliefs()
    assert sorted(tea.members) == ["green tea", "tea"] and walks.members == ["walks"]
    assert tea.pattern.id == tea.members[0] and tea.pattern.episodes == ["1", "2"]

    space.cite(tea.members[1], ["3", "4"])
    updated = space.current_beliefs()[0].pattern
    assert updated.id == tea.pattern.id and updated.episodes == ["1", "2", "3", "4"]


def test_beliefs_follow_the_threshold_of_the_space(space: Space) -> None:
    space.observe("tea", embedding=[1.0, 0.0])
    space.observe("rain", embedding=[0.87, 0.493])
    assert (space.belief_threshold(), len(space.current_beliefs())) == (0.85, 1)

    space.set_belief_threshold(0.95)
    assert (space.belief_threshold(), len(space.current_beliefs())) == (0.95, 2)

    for invalid in [0.49, 1.0, float("nan")]:
        with pytest.raises(consilience.InvalidError, match="is not between"):
            space.set_belief_threshold(invalid)
    assert space.belief_threshold() == 0.95


def test_history_shows_each_change(space: Space) -> None:
    space.observe("p", text="old", episodes=["e"], confidence=0.5)
    space.observe("p", text="new")
    first, second = space.history("p")
    assert (first.episodes, first.confidence, second.text) == (["e"], 0.5, "new")
    assert first.at is not None
    assert datetime.now(UTC) - first.at < timedelta(minutes=5)


def test_a_feed_stores_only_changes_and_respects_removals(space: Space) -> None:
    feed = space.feed("engine")
    everything = [Observation("a", episodes=["1"]), Observation("b", episodes=["2"])]
    assert feed.report(everything).changed == 2
    space.remove("a")
    report = feed.report([*everything, Observation("c" * 300, text="x")])
    assert report.changed == 0
    assert [refused[0] for refused in report.refused] == ["c" * 300]
    assert space.ids() == ["b"]


def test_a_watch_yields_changes_and_resumes_from_its_cursor(space: Space) -> None:
    space.observe("a", text="1")
    watch = space.watch(timeout=0)
    match list(watch):
        case [Change.Reset(), Change.Updated(pattern)]:
            assert pattern == space["a"]
        case other:
            pytest.fail(f"{other}")
    space.remove("a")
    [removed] = space.watch(watch.cursor, timeout=0)
    assert isinstance(removed, Change.Removed)
    assert removed.id == "a"
    with pytest.raises(consilience.InvalidError, match="not a cursor"):
        space.watch("x")


def test_a_pattern_supports_eq_hash_pickle_and_repr(space: Space) -> None:
    space.observe("p", text="Notes:\n" + "long " * 50, confidence=0.8, embedding=VECTOR)
    pattern = space["p"]
    copy = pickle.loads(pickle.dumps(pattern))
    assert copy == pattern == space["p"]
    assert len({copy, pattern}) == 1
    assert repr(pattern).startswith("<Pattern 'p': 'Notes:\\nlong long")
    assert repr(pattern).endswith("…', confidence 0.800, 0 episodes>")
    space.observe("p", text="new")
    assert pattern != space["p"]
    new = Observation("p", text="new", metadata={"a": 1})
    assert pickle.loads(pickle.dumps(new)) == new != Observation("p", text="new")


def test_a_backup_restores_removed_patterns_only_on_request(tmp_path: Path) -> None:
    backup = tmp_path / "backup.jsonl"
    with consilience.in_memory() as store:
        space = store["notes"]
        space.observe("a", text="1")
        store.dump(backup)
        space.remove("a")
        loaded = store.load(backup)
        assert (loaded, loaded.patterns, loaded.removed) == (0, 1, 1)
        copy = pickle.loads(pickle.dumps(loaded))
        assert (copy, copy.patterns, copy.removed) == (0, 1, 1)
        assert store.load(backup, restore=True) == 1
        assert space["a"].text == "1"
        with pytest.raises(FileNotFoundError, match="missing"):
            store.load(tmp_path / "missing")


def test_a_restore_brings_back_an_erased_pattern_only_on_request(tmp_path: Path) -> None:
    backup = tmp_path / "backup.jsonl"
    with consilience.open(tmp_path / "store") as store:
        store["notes"].observe("door", text="4711")
        store.dump(backup)
        store["notes"].erase(["door"])
        with pytest.warns(UserWarning, match='from "notes".*include_erased'):
            assert store.load(backup, restore=True) == 0
        assert store.load(backup, restore=True, include_erased=True) == 1


def test_a_backup_keeps_links_and_permissions(tmp_path: Path) -> None:
    backup, link = tmp_path / "backup.jsonl", tmp_path / "link"
    backup.touch()
    backup.chmod(0o640)
    link.symlink_to(backup)
    with consilience.in_memory() as store:
        store["notes"].observe("a", text="green tea")
        store.dump(link)
    assert link.is_symlink() and "green tea" in backup.read_text()
    assert backup.stat().st_mode & 0o777 == 0o640


FIELDS: dict[str, tuple[Any, str]] = {
    "episodes": (["ep-7"], '"ep-7"'),
    "text": ("oat milk", "oat milk"),
    "label": ("drinks", '"label":"drinks"'),
    "embedding": ([0.625], "[0.625]"),
    "confidence": (0.375, '"confidence":0.375'),
    "strength": (0.125, '"strength":0.125'),
    "metadata": ({"user": "ada"}, '{\\"user\\":\\"ada\\"}'),
    "weight": (77, '"weight":77'),
    "at": (datetime(2001, 9, 9, tzinfo=UTC), "2001-09-09T00:00:00Z"),
}


def test_each_field_is_stored_or_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Write each field with only episodes, and then all fields together."""
    for names in [*({"episodes", name} for name in FIELDS), set(FIELDS)]:
        caplog.clear()
        with consilience.in_memory() as store:
            store["s"].observe("p", **{name: FIELDS[name][0] for name in names})
            store.dump(tmp_path / "dump")
        dump = (tmp_path / "dump").read_text()
        for name in names:
            assert (FIELDS[name][1] in dump) != (f" {name} (needs" in caplog.text), name


def test_a_store_contains_its_spaces() -> None:
    with consilience.in_memory() as store:
        store["default"].observe("tea", text="Likes tea.")
        assert "default" in store and "other" not in store
        assert list(store) == store.spaces() == ["default"]
    assert consilience.__version__.count(".") == 2


def test_search_accepts_a_query_embedding(space: Space) -> None:
    space.observe("tea", text="Likes tea.", embedding=[1, 0])
    space.observe("coffee", text="Hates coffee.", embedding=[0, 1])
    assert [found.id for found, _ in space.search("tea?")] == ["tea"]
    found = space.search("What about hot drinks?", vector=[0.1, 1])
    assert found[0][0].id == "coffee"


def test_a_forgotten_pattern_can_be_restored(space: Space) -> None:
    space.observe("tea", text="Likes tea.", label="Anna")
    assert space.forget(["tea", "unknown"], by="a test") == 1
    assert [(gone.id, gone.text) for gone in space.forgotten()] == [("tea", "Likes tea.")]
    assert space.bring_back("tea") and not space.bring_back("tea")
    assert space["tea"].text == "Likes tea." and space.forgotten() == []
    assert space.remove("tea") and not space.bring_back("tea"), "`remove` has no undo"


def test_a_tilde_expands_to_the_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    consilience.open("~/memories").close()
    assert (tmp_path / "memories").is_dir() and not (tmp_path / "~").exists()


def test_metadata_filters_results(space: Space) -> None:
    for number, user in enumerate(["ada", "ben"] * 3):
        metadata = {"user": user, "tags": ["all", number], "more": {"ü": None}}
        space.observe(f"p{number}", text="It rains.", embedding=[1, number], metadata=metadata)
    ben = {"user": "ben"}
    assert [found.id for found in space.matching(ben)] == ["p1", "p3", "p5"]
    assert [found.id for found in space.matching({"tags": [3.0, "all"], **ben})] == ["p3"]
    assert [found.id for found, _ in space.similar([1, 0], 2, metadata=ben)] == ["p1", "p3"]
    assert {found.id for found, _ in space.search("rain", metadata=ben)} == {"p1", "p3", "p5"}
    assert space["p1"].metadata == {"user": "ben", "tags": ["all", 1], "more": {"ü": None}}
    for wrong in [{"a": float("nan")}, {"a": "x" * 17_000}]:
        with pytest.raises(ValueError, match="JSON|metadata"):
            space.observe("p1", metadata=wrong)


def test_all_vectors_are_one_array(space: Space) -> None:
    expected = {f"p{number}": [number, 0.5] for number in range(1000)}
    space.observe_all([Observation(id, embedding=each) for id, each in expected.items()])
    space.observe("text", text="It has no embedding.")
    ids, vectors = space.vectors()
    assert vectors.dtype == np.float32
    assert dict(zip(ids, vectors.tolist(), strict=True)) == expected
    assert sorted(each.id for each in space) == sorted([*expected, "text"])
    space.observe("other", embedding=[1])
    with pytest.raises(consilience.InvalidError, match="1 or 2"):
        space.vectors()
    assert space.vectors(1)[0] == ["other"]


def test_erase_all_includes_what_was_removed_earlier(tmp_path):
    def is_on_disk():
        return any(b"zebra" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())

    with consilience.open(tmp_path / "users") as store:
        ada = store["ada"]
        ada.observe("pet", text="Keeps a zebra")
        ada.remove("pet")
        assert is_on_disk()
        with pytest.raises(consilience.NotFoundError):
            store["adda"].erase_all()
        assert ada.erase_all()
    assert not is_on_disk()


def test_reading_or_removing_creates_no_space() -> None:
    with consilience.in_memory() as store:
        space = store["typo"]
        assert (len(space), list(space), space.get("a"), "a" in space) == (0, [], None, False)
        assert space.search("a") == space.similar([1.0]) == space.current_beliefs() == []
        assert space.ids() == space.forgotten() == space.history("a") == space.citing("a") == []
        assert (space.remove("a"), space.forget(["a"], "ada")) == (False, 0)
        assert space.belief_threshold() == 0.85
        with pytest.raises(consilience.NotFoundError):
            space.erase(["a"])
        assert store.spaces() == []

        store["typo"].cite("a", ["1"])
        assert space.ids() == ["a"]


def test_an_erasure_that_misses_raises_and_a_repeated_one_does_not(space: Space) -> None:
    space.cite("api-key", ["1"])
    with pytest.raises(consilience.NotFoundError, match="api_key"):
        space.erase(["api_key"])
    assert space.erase(["api-key"])
    assert space.erase(["api-key"])


def test_a_filter_selects_by_confidence(space: Space) -> None:
    space.observe("a", confidence=0.2)
    space.observe("b", confidence=0.9)
    assert [each.id for each in space.matching(filter={"$confidence": {"$gt": 0.5}})] == ["b"]
