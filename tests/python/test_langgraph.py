"""Tests of `ConsilienceStore`, with LangGraph's `InMemoryStore` as the oracle."""

import asyncio
import json
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import count
from pathlib import Path
from random import Random
from time import sleep
from typing import Any, TypedDict

import pytest
from langgraph.graph import END, START, StateGraph
from langgraph.store import base
from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    InvalidNamespaceError,
    Item,
    ListNamespacesOp,
    MatchCondition,
    Op,
    PutOp,
    SearchOp,
)
from langgraph.store.memory import InMemoryStore

import consilience
from consilience.langgraph import ConsilienceStore

ALL = 1_000_000
ADA = ("users", "ada")
LABELS = ["users", "ada", "grace", "記憶", "a/b"]
WORDS = ["tea", "rain", "Zürich", "お茶", "дождь", "مطر", "🌧️"]


@cache
def letter_vector(letter: str) -> list[float]:
    random = Random(letter)
    return [random.gauss() for _ in range(8)]


def embed(texts: Sequence[str]) -> list[list[float]]:
    """Sum a random vector per letter, so that texts with different letters point apart."""
    # Floating-point sums depend on the order.
    letters = [map(letter_vector, ["start", *sorted(text)]) for text in texts]
    return [[sum(column) for column in zip(*each, strict=True)] for each in letters]


INDEX: IndexConfig = {"dims": 8, "embed": embed, "fields": ["text", "tags[*]"]}


@pytest.fixture
def space() -> Iterator[consilience.Space]:
    with consilience.in_memory() as opened:
        yield opened["agents"]


class Oracle:
    """`InMemoryStore` with the differences that `consilience.langgraph` lists."""

    def __init__(self, index: IndexConfig | None) -> None:
        self.store = InMemoryStore(index=index)
        self.created: dict[tuple[tuple[str, ...], str], int] = {}
        self.clock = count()

    def batch(self, ops: list[Op]) -> list[Any]:
        results = [self.read(op) for op in ops]
        for op in {(op.namespace, op.key): op for op in ops if isinstance(op, PutOp)}.values():
            self.put(op)
        return results

    def put(self, op: PutOp) -> None:
        # An update replaces the vectors. Puts run one by one, so a batch may repeat a text.
        self.store._vectors[op.namespace].pop(op.key, None)
        self.store.batch([op])
        if op.value is None:
            self.created.pop((op.namespace, op.key), None)
        else:
            self.created.setdefault((op.namespace, op.key), next(self.clock))

    def read(self, op: Op) -> Any:
        # A namespace exists as long as it contains an item.
        for namespace in [name for name, items in self.store._data.items() if not items]:
            del self.store._data[namespace]
        if not isinstance(op, SearchOp):
            return None if isinstance(op, PutOp) else self.store.batch([op])[0]
        # Items are returned in creation order, and each appears on one page only.
        found: Any = self.store.batch([op._replace(limit=ALL, offset=0)])[0]
        found.sort(key=lambda item: self.created[item.namespace, item.key])
        found.sort(
            key=lambda item: -2 if item.score is None else round(item.score, 9), reverse=True
        )
        return found[op.offset : op.offset + op.limit]


def plain(result: Any) -> Any:
    """Normalize a result for comparison by dropping its timestamps."""
    if isinstance(result, list):
        return [plain(each) for each in result]
    if not isinstance(result, Item):
        return result
    score = getattr(result, "score", None)
    score = None if score is None else pytest.approx(score, abs=1e-5)
    return result.namespace, result.key, result.value, score


class Plan:
    """A seeded generator of random operations."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)

    def some(self, values: list[str], least: int, most: int) -> list[str]:
        return self.random.choices(values, k=self.random.randint(least, most))

    def value(self) -> dict[str, Any]:
        value: dict[str, Any] = {
            "number": self.random.choice([1, 2.5, "3", True]),
            "place": {"city": self.random.choice(WORDS), "at": self.some(WORDS, 0, 2)},
        }
        if self.random.random() < 0.8:
            value["text"] = " ".join(self.some(WORDS, 1, 4))
            # InMemoryStore fails if two texts of an item are equal.
            value["tags"] = [f"{n} {self.random.choice(WORDS)}" for n in range(2)]
        return value

    def filter(self) -> dict[str, Any] | None:
        word, number = self.random.choice(WORDS), self.random.choice([1, 2, 2.5, "3"])
        operators = self.random.sample(["$eq", "$ne", "$gt", "$gte", "$lt", "$lte"], 2)
        return self.random.choice(
            [
                None,
                None,
                {"number": dict.fromkeys(operators, number)},
                {"number": number},
                {"missing": None, "text": {"$ne": word}},
                {"place": {"city": {"$ne": word}}},
                {"place": {"city": word, "at": [word]}},
                {"place": {"at": [{"$ne": word}, {"$ne": word}]}},
            ]
        )

    def op(self) -> Op:
        namespace, key = tuple(self.some(LABELS, 1, 3)), self.random.choice("abcd")
        match self.random.randrange(10):
            case 0 | 1 | 2 | 3:
                index: Any = self.random.choice([None, None, None, False, ["place.city", "number"]])
                return PutOp(namespace, key, self.value(), index)
            case 4:
                return PutOp(namespace, key, None)
            case 5:
                return GetOp(namespace, key)
            case 6:
                kinds: Any = self.some(["prefix", "suffix"], 0, 2)
                paths = [tuple(self.some([*LABELS, "*"], 0, 2)) for _ in kinds]
                conditions = tuple(map(MatchCondition, kinds, paths))
                depth = self.random.choice([None, 1, 2])
                return ListNamespacesOp(conditions, depth, *self.page())
            case _:
                query = self.random.choice([None, *WORDS])
                return SearchOp(namespace[1:], self.filter(), *self.page(), query)

    def page(self) -> tuple[int, int]:
        return self.random.choice([3, 10, ALL]), self.random.choice([0, 0, 2, 20])


@pytest.mark.parametrize("index", [None, INDEX, {**INDEX, "fields": None}])
@pytest.mark.parametrize("seed", range(5))
def test_random_operations_match_in_memory_store(
    space: consilience.Space, index: IndexConfig | None, seed: int
) -> None:
    plan, oracle = Plan(seed), Oracle(index)
    stores = [ConsilienceStore(space, index=index) for _ in range(2)]
    for _ in range(300):
        ops = [plan.op() for _ in range(plan.random.choice([1, 1, 1, 5]))]
        store = plan.random.choice(stores)
        is_async = plan.random.random() < 0.2
        results = asyncio.run(store.abatch(ops)) if is_async else store.batch(ops)
        assert plain(results) == plain(oracle.batch(ops)), ops


def test_values_are_json_and_copies(space: consilience.Space) -> None:
    store = ConsilienceStore(space)
    store.put(ADA, "k", {"pair": (1, 2)})
    for item in (store.get(ADA, "k"), store.search(ADA)[0]):
        assert item
        assert item.value == {"pair": [1, 2]}
        item.value["pair"].append(3)
    assert store.search(ADA)[0].value == {"pair": [1, 2]}


def test_comparisons_skip_non_numeric_values(space: consilience.Space) -> None:
    store = ConsilienceStore(space)
    for key, value in enumerate(["many", None, [7], {"n": 7}, 7]):
        store.put(ADA, str(key), {"n": value})
    store.put(ADA, "without", {})
    assert [item.key for item in store.search(ADA, filter={"n": {"$gt": 5}})] == ["4"]
    with pytest.raises(ValueError, match=r'unknown operator "\$in" in a filter'):
        store.search(ADA, filter={"n": {"$in": [7]}})
    with pytest.raises(ValueError, match="could not convert"):
        store.search(ADA, filter={"n": {"$lt": "five"}})


def test_other_embedding_models_are_ignored(space: consilience.Space) -> None:
    store = ConsilienceStore(space, index=INDEX)
    store.put(ADA, "k", {"text": "tea"})
    other = ConsilienceStore(
        space, index={"dims": 1, "embed": lambda texts: [[1.0] for _ in texts]}
    )
    other.put(ADA, "other", {"text": "tea"})
    found = [(item.key, item.score) for item in other.search(ADA, query="tea")]
    assert found == [("other", 1), ("k", None)]


def test_only_updated_at_changes_with_an_update(space: consilience.Space) -> None:
    store = ConsilienceStore(space)
    store.put(ADA, "k", {"n": 1})
    first = store.get(ADA, "k")
    store.put(ADA, "k", {"n": 2})
    second = store.get(ADA, "k")
    assert first
    assert second
    assert first.created_at == first.updated_at == second.created_at < second.updated_at


def test_a_batch_can_contain_a_text_twice(space: consilience.Space) -> None:
    store = ConsilienceStore(space, index=INDEX)
    same = {"text": "tea", "tags": ["tea"]}
    store.batch([PutOp(ADA, key, same, ["$", "text", "tags[*]"]) for key in "ab"])
    for query in ("tea", json.dumps(same)):
        found = store.search(ADA, query=query)
        assert [item.key for item in found] == ["a", "b"]
        assert [item.score for item in found] == pytest.approx([1, 1])


def test_outdated_vectors_are_removed(space: consilience.Space) -> None:
    store = ConsilienceStore(space, index=INDEX)
    store.put(ADA, "k", {"text": "tea", "tags": ["rain", "Zürich", "tea"]})
    assert len(space) == 3
    store.put(ADA, "k", {"text": "rain"})
    assert len(space) == 1
    [(pattern, similarity)] = space.similar(embed(["rain"])[0])
    assert pattern.text
    assert json.loads(pattern.text)["value"] == {"text": "rain"}
    assert similarity == pytest.approx(1)
    store.put(ADA, "k", {"text": "rain"}, index=False)
    assert [item.score for item in store.search(ADA, query="rain")] == [None]
    store.put(ADA, "k", {"text": "tea", "tags": ["rain"]})
    store.delete(ADA, "k")
    assert len(space) == 0


def test_items_of_earlier_versions_are_found_and_replaced(space: consilience.Space) -> None:
    """Earlier versions stored every vector of an item as a separate pattern."""

    def put_earlier(text: str, time: str) -> None:
        item = {"namespace": ADA, "key": "k", "value": {"text": text}}
        new = [
            consilience.Observation(f"{item_id} {time} {n}", embedding=vector)
            for n, vector in enumerate(embed([text, "other"]))
        ]
        times = {"created_at": time, "updated_at": time}
        new.append(consilience.Observation(item_id, text=json.dumps(item | times)))
        space.observe_all(new)

    def scores(*queries: str) -> list[float | None]:
        return [item.score for query in queries for item in store.search(ADA, query=query)]

    item_id = 'langgraph["users","ada","k"]'
    store = ConsilienceStore(space, index=INDEX)
    put_earlier("tea", "2026-01-02T03:04:05.000006+00:00")
    assert scores("tea", "other") == pytest.approx([1, 1])
    store.put(ADA, "k", {"text": "rain"})
    assert space.ids() == [item_id]
    assert scores("rain", "tea") == pytest.approx([1, cosine("rain", "tea")], abs=1e-5)
    put_earlier("Zürich", "2026-02-03T04:05:06.000007+00:00")
    expected = max(cosine("rain", "Zürich"), cosine("rain", "other"))
    assert scores("Zürich", "rain") == pytest.approx([1, expected], abs=1e-5)


def test_the_api_is_compatible_with_other_stores(space: consilience.Space) -> None:
    store = ConsilienceStore(space, index=INDEX)
    assert store.index_config == INDEX
    assert ConsilienceStore(space).index_config is None
    path: Any = ["users", "ada"]
    store.put(path, "k", {"text": "tea"})
    assert store.get(path, "k") == store.get(ADA, "k")
    assert [item.namespace for item in store.search(path[:1], query="tea")] == [ADA]
    assert store.list_namespaces(prefix=path, suffix=path[1:]) == [ADA]
    # LangGraph validates batches from langgraph-checkpoint 4.3 on.
    if hasattr(base, "validate_op_namespace"):
        with pytest.raises(InvalidNamespaceError):
            store.batch([PutOp(ADA, "new", {}), GetOp(("users.ada",), "k")])
    store.delete(path, "k")
    assert store.search(()) == []


def test_machines_converge_after_concurrent_writes(tmp_path: Path) -> None:
    with consilience.in_memory() as here, consilience.in_memory() as there:
        opened = (here, there)

        def sync() -> None:
            for n, each in enumerate(opened):
                each.dump(tmp_path / str(n))
            for n, each in enumerate(opened):
                each.load(tmp_path / str(1 - n))

        a, b = (ConsilienceStore(each["agents"], index=INDEX) for each in opened)
        a.put(ADA, "deleted there", {"text": "rain"})
        a.put(ADA, "put by both", {"text": "rain"})
        sync()
        a.put(ADA, "deleted there", {"text": "rain"})
        b.delete(ADA, "deleted there")
        a.put(ADA, "put by both", {"text": "aaaa"})
        sleep(0.01)  # The later text wins, and timestamps have millisecond resolution.
        b.put(ADA, "put by both", {"text": "tttt"})
        sync()
        found = a.search(ADA, query="tttt")
        assert found == b.search(ADA, query="tttt")
        assert [item.key for item in found] == ["put by both", "deleted there"]
        assert [item.value["text"] for item in found] == ["tttt", "rain"]
        assert [item.score for item in found] == pytest.approx(
            [1, cosine("tttt", "rain")], abs=1e-5
        )
        # The vector of the losing value is ignored.
        found = b.search(ADA, query="aaaa", filter={"text": "tttt"})
        assert found[0].score == pytest.approx(cosine("aaaa", "tttt"), abs=1e-5)
        b.put(ADA, "put by both", {"text": "tea"})
        assert len(there["agents"]) == 2, "two items, each with its vector"


def cosine(one: str, other: str) -> float:
    a, b = embed([one, other])
    product = sum(x * y for x, y in zip(a, b, strict=True))
    return float(product / (sum(x * x for x in a) * sum(y * y for y in b)) ** 0.5)


OTHER_PROCESS = """
import sys, consilience
from consilience.langgraph import ConsilienceStore
with consilience.open(sys.argv[1], connect=False) as opened:
    store = ConsilienceStore(opened["agents"])
    for line in sys.stdin:
        n = store.get(("users", "ada"), "n").value["n"]
        store.put(("users", "ada"), "n", {"n": n + 1})
        print(n, flush=True)
"""


def test_two_processes_share_a_store(tmp_path: Path) -> None:
    with consilience.open(tmp_path, connect=False) as opened:
        store = ConsilienceStore(opened["agents"])
        store.put(ADA, "n", {"n": 1})
        command = [sys.executable, "-c", OTHER_PROCESS, str(tmp_path)]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as other:
            assert other.stdin
            assert other.stdout
            for n in (1, 3, 5):
                print(file=other.stdin, flush=True)
                assert other.stdout.readline() == f"{n}\n"
                item = store.get(ADA, "n")
                assert item
                assert item.value == {"n": n + 1}
                store.put(ADA, "n", {"n": n + 2})
            other.stdin.close()
        assert other.returncode == 0


class State(TypedDict):
    """The state that is passed between the nodes of the graph."""

    said: str
    known: list[str]


def test_a_graph_remembers(space: consilience.Space) -> None:
    def remember(state: State, *, store: BaseStore) -> dict[str, list[str]]:
        known = [item.value["text"] for item in store.search(ADA, query=state["said"])]
        store.put(ADA, state["said"], {"text": state["said"]})
        return {"known": known}

    async def aremember(state: State, *, store: BaseStore) -> dict[str, list[str]]:
        known = [item.value["text"] for item in await store.asearch(ADA, query=state["said"])]
        await store.aput(ADA, state["said"], {"text": state["said"]})
        return {"known": known}

    def compiled(node: Any) -> Any:
        graph = StateGraph(State)
        graph.add_node("remember", node)
        graph.add_edge(START, "remember")
        graph.add_edge("remember", END)
        return graph.compile(store=ConsilienceStore(space, index=INDEX))

    assert compiled(remember).invoke({"said": "tea"})["known"] == []
    assert compiled(remember).invoke({"said": "rain"})["known"] == ["tea"]
    found = asyncio.run(compiled(aremember).ainvoke({"said": "raiin"}))
    assert found["known"] == ["rain", "tea"]


def test_unicode_keys_and_values_round_trip(space: consilience.Space) -> None:
    store = ConsilienceStore(space)
    for word in [*WORDS, "e\u0301", "\x00\n", '"]', "x" * 300, "語" * 100, ""]:
        store.put(("Ð",), word, {word: word})
        item = ConsilienceStore(space).get(("Ð",), word)
        assert item
        assert (item.key, item.value) == (word, {word: word})
    pattern = space['langgraph["Ð","お茶"]']
    assert pattern.text
    assert '"value": {"お茶": "お茶"}' in pattern.text


@pytest.mark.parametrize(
    ("value", "error", "message"),
    [
        ({"text": "x" * 70_000}, consilience.InvalidError, r"text has 70\d\d\d bytes \(1 to 65536"),
        ({"text": {1, 2}}, TypeError, "set is not JSON serializable"),
        ({"text": float("nan")}, ValueError, "not JSON compliant"),
    ],
)
@pytest.mark.parametrize("index", [None, INDEX])
def test_after_an_error_nothing_is_written(
    space: consilience.Space,
    index: IndexConfig | None,
    value: dict[str, Any],
    error: type[Exception],
    message: str,
) -> None:
    store = ConsilienceStore(space, index=index)
    store.put(ADA, "old", {"text": "tea"})
    before = space.cursor()
    with pytest.raises(error, match=message):
        store.batch(
            [
                PutOp(ADA, "good", {"text": "tea"}),
                PutOp(ADA, "old", None),
                PutOp(ADA, "bad", value),
            ]
        )
    assert space.cursor() == before


def test_other_patterns_are_ignored(space: consilience.Space) -> None:
    store = ConsilienceStore(space)
    store.put(ADA, "k", {"n": 1})
    text = space['langgraph["users","ada","k"]'].text
    space.observe("walks-after-rain", text="Takes a long walk.", embedding=[1.0])
    space.observe("other", text=text)
    for n, other in enumerate(["no JSON", "[]", "{}", text, None]):
        space.observe(f'langgraph["users","ada","{n}"]', text=other, label="x")
    assert [item.key for item in store.search(())] == ["k"]
    space.observe('langgraph["users","ada","k"]', text="no JSON")
    assert store.search(()) == []


def test_threads_can_share_a_store(space: consilience.Space) -> None:
    store = ConsilienceStore(space, index=INDEX)

    def write(n: int) -> None:
        for m in range(20):
            store.put(ADA, f"{n} {m}", {"text": f"tea {n}"})
            store.put(ADA, "common", {"text": f"tea {n}"})
            assert store.get(ADA, f"{n} {m}")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write, range(8)))
    assert len(store.search(ADA, limit=ALL, query="tea")) == 161


def test_nothing_blocks_the_event_loop(space: consilience.Space) -> None:
    loop = threading.current_thread()
    blocked: list[str] = []

    class RecordingSpace:
        """A proxy for the space that records calls from the event loop's thread."""

        def __getattr__(self, name: str) -> object:
            if threading.current_thread() is loop:
                blocked.append(name)
            return getattr(space, name)

    async def use(store: BaseStore) -> None:
        await store.aput(ADA, "k", {"text": "tea"})
        assert await store.aget(ADA, "k")
        assert await store.asearch(ADA, query="tea")
        assert await store.alist_namespaces() == [ADA]
        await store.adelete(ADA, "k")

    asyncio.run(use(ConsilienceStore(RecordingSpace(), index=INDEX)))  # type: ignore[arg-type]
    assert blocked == []


def test_a_closed_store_and_a_ttl_are_errors() -> None:
    with consilience.in_memory() as opened:
        store = ConsilienceStore(opened["agents"])
        store.put(ADA, "k", {"n": 1})
        with pytest.raises(NotImplementedError, match="TTL is not supported by ConsilienceStore"):
            store.put(ADA, "k", {"n": 1}, ttl=5)
    with pytest.raises(consilience.ClosedError):
        store.get(ADA, "k")


def test_a_forked_child_does_not_deadlock_on_an_inherited_lock(tmp_path: Path) -> None:
    code = """if True:
        import os, sys, threading, consilience
        from consilience.langgraph import ConsilienceStore
        store = ConsilienceStore(consilience.open(sys.argv[1], connect=False)["a"])
        store.put(("n",), "k", {"v": 1})
        def work():
            while True:
                store.search(("n",))
        threading.Thread(target=work, daemon=True).start()
        for _ in range(10):
            if os.fork() == 0:
                os._exit(store.get(("n",), "k").value["v"])
            assert os.waitstatus_to_exitcode(os.wait()[1]) == 1
    """
    subprocess.run([sys.executable, "-c", code, tmp_path], check=True, timeout=60)
