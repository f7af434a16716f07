"""A replicated long-term memory store for LangGraph.

>>> import consilience
>>> from consilience.langgraph import ConsilienceStore
>>> with consilience.in_memory() as opened:
...     store = ConsilienceStore(opened["agents"])
...     store.put(("users", "ada"), "drink", {"likes": "tea"})
...     store.search(("users",), filter={"likes": "tea"})[0].key
'drink'

The optional `index` accepts a `consilience.Model`, or the same embeddings as LangGraph's
`InMemoryStore`. Use the same model on all machines. Items never expire, and each holds at most
64 KiB of JSON.

`ConsilienceStore` behaves like `InMemoryStore`, with the following differences.

Differences that follow from replication:

- Values are stored as JSON, so a tuple is read back as a list. Reads return copies.
- Items are returned in creation order, even across namespaces.
- `list_namespaces` returns only namespaces that contain an item.
- `$gt`, `$gte`, `$lt` and `$lte` skip items whose field cannot be converted to a number.
  `InMemoryStore` raises.
- Vectors with a different number of dimensions are ignored, since they come from another model.

Apparent bugs in `InMemoryStore` that this store does not reproduce:

- `created_at` survives an update.
- An update also replaces the vectors. `InMemoryStore` still finds the item by its earlier value.
- With a query, each item appears on one page only. `InMemoryStore` repeats items without a vector.
- One batch can contain the same text twice, and `put(..., index=["$"])` indexes the whole value.

Deleted items stay in the log. To be able to erase a user's data from the disk, give each user a
space, and call `Space.erase_all`.
"""

import asyncio
import json
import operator
import os
from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from math import inf, nan
from threading import Lock
from typing import Any, SupportsFloat

import numpy as np
from langchain_core.embeddings import Embeddings
from langgraph.store import base
from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    Item,
    ListNamespacesOp,
    MatchCondition,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
    ensure_embeddings,
    get_text_at_path,
)
from numpy.typing import ArrayLike, NDArray

from . import Change, Model, Observation, Pattern, Space

__all__ = ["ConsilienceStore"]

_Vector = NDArray[np.float32]
_Embedded = dict[str, list[float]]

# A pattern id has at most 256 bytes, and the id of an item's extra vector is up to 40 bytes longer.
_ITEM_ID_MAX = 216

# langgraph-checkpoint validates batches, and has this function, only since 4.3.
_validate_namespace: Callable[[Op], None] = getattr(base, "validate_op_namespace", lambda _: None)

_COMPARISONS: dict[str, Callable[[float, float], bool]] = {
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}


class _ModelEmbeddings(Embeddings):
    """Tells a `Model` which texts are queries. LangGraph's wrapper for functions does not."""

    def __init__(self, model: Model) -> None:
        self._model = model

    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        return self._model(texts)

    def embed_query(self, text: str) -> list[float]:
        return self._model([text], query=True)[0]


class ConsilienceStore(BaseStore):
    """A LangGraph store backed by a `consilience` space.

    Use it wherever LangGraph takes a store, from any thread. Other stores, processes and machines
    can use the same space concurrently. If two machines put the same item concurrently, both show
    the later value after the next sync, and `search` may use the mean of their vectors.

    An item is stored as a pattern with an id like `langgraph["users","ada","drink"]`, its JSON as
    the text, and its vector as the embedding. If several texts of an item are indexed, each extra
    vector is a separate pattern. The space can contain unrelated patterns too. All items are cached
    in memory, so that reads are fast.

    An item with more than 64 KiB of JSON raises `consilience.InvalidError`, and a value that is not
    JSON serializable raises `TypeError` or `ValueError`. No part of the batch is then written.
    """

    def __init__(self, space: Space, *, index: IndexConfig | None = None) -> None:
        """Use the items in `space`. `index` enables semantic search."""
        self._space = space
        self.index_config = index.copy() if index else None
        embed = index.get("embed") if index else None
        if isinstance(embed, Model):
            embed = _ModelEmbeddings(embed)
        self.embeddings = ensure_embeddings(embed) if index else None
        self._start()

    def _start(self) -> None:
        self._process = os.getpid()
        self._items = _Items(self._space)
        self._lock = Lock()

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run several operations. Reads see the state before the batch."""
        ops, texts, queries = self._prepare(ops)
        model = self.embeddings
        new = model.embed_documents(texts) if model and texts else []
        query_vectors = [model.embed_query(query) for query in queries if model]
        return self._run(ops, _by_text(texts, new), _by_text(queries, query_vectors))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        """Run several operations. Reads see the state before the batch."""
        ops, texts, queries = self._prepare(ops)
        model = self.embeddings
        new = await model.aembed_documents(texts) if model and texts else []
        query_vectors = await asyncio.gather(
            *(model.aembed_query(query) for query in queries if model)
        )
        embedded = _by_text(texts, new), _by_text(queries, query_vectors)
        return await asyncio.to_thread(self._run, ops, *embedded)

    def _prepare(self, ops: Iterable[Op]) -> tuple[list[Op], list[str], list[str]]:
        """Validate the operations, and return them with the distinct texts and queries to embed."""
        ops = list(ops)
        for op in ops:
            _validate_namespace(op)
        texts = [text for op in ops if isinstance(op, PutOp) for text in self._texts(op)]
        searches = [op for op in ops if isinstance(op, SearchOp) and self.embeddings]
        queries = [op.query for op in searches if op.query]
        return ops, list(dict.fromkeys(texts)), list(dict.fromkeys(queries))

    def _texts(self, op: PutOp) -> list[str]:
        """Return the texts of an item that are indexed for `search`."""
        if not self.index_config or op.value is None or op.index is False:
            return []
        paths = (self.index_config.get("fields") or ["$"]) if op.index is None else op.index
        return [text for path in paths for text in get_text_at_path(op.value, path)]

    def _run(self, ops: list[Op], vectors: _Embedded, queries: _Embedded) -> list[Result]:
        # If a batch writes an item several times, the last write wins.
        puts = {_item_id(op.namespace, op.key): op for op in ops if isinstance(op, PutOp)}
        if self._process != os.getpid():
            # Another thread may have held the lock during the fork.
            self._start()
        with self._lock:
            self._items.update()
            results = [self._read(op, queries) for op in ops]
            new, outdated = self._changes(puts, vectors)
        if new:
            self._space.observe_all(new)
        if outdated:
            self._space.remove_all(outdated)
        return results

    def _read(self, op: Op, queries: _Embedded) -> Result:
        match op:
            case PutOp():
                return None
            case GetOp():
                return self._items.get(op)
            case SearchOp():
                return self._items.search(op, queries.get(op.query or ""))
            case ListNamespacesOp():
                return self._items.namespaces(op)
        message = f"unknown operation: {op!r}"
        raise TypeError(message)

    def _changes(
        self, puts: dict[str, PutOp], vectors: _Embedded
    ) -> tuple[list[Observation], list[str]]:
        """Return the patterns to write, and the ids of the patterns to remove afterwards."""
        new: list[Observation] = []
        outdated: list[str] = []
        now = datetime.now(UTC)
        for item_id, op in puts.items():
            old_vectors = self._items.vectors.get(item_id, {})
            outdated += old_vectors.keys() - {item_id}
            if op.value is None:
                outdated.append(item_id)
                continue
            # Keep the timestamps distinct, because search results are ordered by them.
            now += timedelta(microseconds=1)
            old = self._items.items.get(item_id)
            item = Item(
                value=dict(op.value),
                key=op.key,
                namespace=op.namespace,
                created_at=old.created_at if old else now,
                updated_at=now,
            )
            embeddings = [vectors[text] for text in dict.fromkeys(self._texts(op))]
            if not embeddings and item_id in old_vectors:
                # An embedding can be replaced but not removed, so overwrite it with zeros.
                embeddings = [[0.0] * len(old_vectors[item_id])]
            # Other machines apply changes in this order, so extra vectors arrive before their item.
            prefix = _vector_prefix(item_id, item)
            new += [
                Observation(f"{prefix}{n}", embedding=embeddings[n])
                for n in range(1, len(embeddings))
            ]
            text = json.dumps(item.dict(), ensure_ascii=False, allow_nan=False)
            new.append(
                Observation(item_id, text=text, embedding=embeddings[0] if embeddings else None)
            )
        return new, outdated


class _Items:
    """An in-memory cache of the items in a space."""

    def __init__(self, space: Space) -> None:
        self._space = space
        self._cursor: str | None = None
        self.items: dict[str, Item] = {}
        self.by_namespace: dict[tuple[str, ...], dict[str, Item]] = {}
        # Keyed by item id, then by pattern id. May include stale vectors of an earlier value.
        self.vectors: dict[str, dict[str, _Vector]] = {}

    def update(self) -> None:
        """Apply all local and remote changes since the last call."""
        # Unlike a watch, which ends silently, `cursor` raises if the store is closed.
        if self._space.cursor() == self._cursor:
            return
        watch = self._space.watch(self._cursor, timeout=0)
        for change in watch:
            match change:
                case Change.Reset():
                    self.items.clear()
                    self.by_namespace.clear()
                    self.vectors.clear()
                case Change.Updated(pattern):
                    self._remove(pattern.id)
                    self._add(pattern)
                case Change.Removed(pattern_id):
                    self._remove(pattern_id)
        self._cursor = watch.cursor

    def _add(self, pattern: Pattern) -> None:
        item_id = _item_of(pattern.id)
        item = _stored_item(pattern) if item_id == pattern.id else None
        if item:
            self.items[item_id] = item
            self.by_namespace.setdefault(item.namespace, {})[item_id] = item
        if item_id and pattern.embedding and any(pattern.embedding):
            self.vectors.setdefault(item_id, {})[pattern.id] = _normalize(pattern.embedding)

    def _remove(self, pattern_id: str) -> None:
        item = self.items.pop(pattern_id, None)
        if item:
            _remove_from(self.by_namespace, item.namespace, pattern_id)
        _remove_from(self.vectors, _item_of(pattern_id), pattern_id)

    def get(self, op: GetOp) -> Item | None:
        """Return a copy of an item."""
        return deepcopy(self.items.get(_item_id(op.namespace, op.key)))

    def search(self, op: SearchOp, query: list[float] | None) -> list[SearchItem]:
        """Return copies of the matching items, most similar first, or else oldest first."""
        prefix, wanted = tuple(op.namespace_prefix), op.filter or {}
        matches = [
            (item_id, item)
            for namespace, items in self.by_namespace.items()
            if namespace[: len(prefix)] == prefix
            for item_id, item in items.items()
            if not wanted
            or all(_matches(item.value.get(name), each) for name, each in wanted.items())
        ]
        matches.sort(key=lambda each: each[1].created_at)
        scores: dict[str, float] = {}
        if query is not None:
            unit = _normalize(query)
            for item_id, item in matches:
                vectors = self._vectors(item_id, item, len(unit))
                if vectors:
                    scores[item_id] = max(float(vector @ unit) for vector in vectors)
            matches.sort(key=lambda each: scores.get(each[0], -inf), reverse=True)
        return [
            SearchItem(**deepcopy(item.dict()), score=scores.get(item_id))
            for item_id, item in matches[op.offset : op.offset + op.limit]
        ]

    def _vectors(self, item_id: str, item: Item, dimensions: int) -> list[_Vector]:
        """Return the vectors of an item's current value."""
        prefix, vectors = _vector_prefix(item_id, item), self.vectors.get(item_id, {})
        # An old item has its first vector in a separate pattern, `{prefix}0`. If that pattern
        # exists, the embedding of the item's own pattern is stale.
        first = f"{prefix}0" if f"{prefix}0" in vectors else item_id
        return [
            vector
            for vector_id, vector in vectors.items()
            if (vector_id == first or vector_id.startswith(prefix)) and len(vector) == dimensions
        ]

    def namespaces(self, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        """Return the namespaces that match, sorted."""
        conditions = op.match_conditions or ()
        matches = {
            namespace[: op.max_depth]
            for namespace in self.by_namespace
            if all(_matches_namespace(namespace, condition) for condition in conditions)
        }
        return sorted(matches)[op.offset : op.offset + op.limit]


def _remove_from(groups: dict[Any, dict[str, Any]], group: object, name: str) -> None:
    """Remove an entry from its group, and drop the group once it is empty."""
    entries = groups.get(group, {})
    entries.pop(name, None)
    if not entries:
        groups.pop(group, None)


def _by_text(texts: list[str], vectors: list[list[float]]) -> _Embedded:
    return dict(zip(texts, vectors, strict=True))


def _item_id(namespace: Sequence[str], key: str) -> str:
    names = json.dumps([*namespace, key], ensure_ascii=False, separators=(",", ":"))
    item_id = f"langgraph{names}"
    if len(item_id.encode()) <= _ITEM_ID_MAX:
        return item_id
    return f"langgraph[{sha256(names.encode()).hexdigest()}]"


def _vector_prefix(item_id: str, item: Item) -> str:
    """Return the id prefix of an item's extra vectors.

    The prefix is unique to each write. If machines put an item concurrently, their vectors
    therefore never mix, and neither machine removes the other's.
    """
    return f"{item_id} {item.updated_at.isoformat()} "


def _item_of(pattern_id: str) -> str:
    """Return the id of the item that a pattern belongs to, or "" if there is none."""
    item_id = pattern_id[: pattern_id.rfind("]") + 1]
    return item_id if item_id.startswith("langgraph[") else ""


def _stored_item(pattern: Pattern) -> Item | None:
    """Parse the item in a pattern, or return `None` if the pattern is not a valid item.

    Users and other programs can also write patterns whose ids start with `langgraph[`.
    """
    try:
        stored = json.loads(pattern.text or "")
        item = Item(
            value=dict(stored["value"]),
            key=stored["key"],
            namespace=tuple(stored["namespace"]),
            created_at=datetime.fromisoformat(stored["created_at"]).astimezone(UTC),
            updated_at=datetime.fromisoformat(stored["updated_at"]).astimezone(UTC),
        )
    except (KeyError, TypeError, ValueError):
        return None
    return item if _item_id(item.namespace, item.key) == pattern.id else None


def _normalize(vector: ArrayLike) -> _Vector:
    """Normalize a vector, so that dot products are cosine similarities."""
    array = np.asarray(vector, dtype=np.float32)
    return array / (np.linalg.norm(array) or np.float32(1))


def _matches(value: object, wanted: object) -> bool:
    """Return whether a value matches a filter."""
    if isinstance(wanted, dict):
        if any(name.startswith("$") for name in wanted):
            return all(_compare(value, name, operand) for name, operand in wanted.items())
        return isinstance(value, dict) and all(
            _matches(value.get(name), each) for name, each in wanted.items()
        )
    if isinstance(wanted, list | tuple):
        return (
            isinstance(value, list)
            and len(value) == len(wanted)
            and all(map(_matches, value, wanted))
        )
    return value == wanted


def _compare(value: object, name: str, operand: str | SupportsFloat) -> bool:
    if name == "$eq":
        return value == operand
    if name == "$ne":
        return value != operand
    if name not in _COMPARISONS:
        message = f'unknown operator "{name}" in a filter'
        raise ValueError(message)
    return _COMPARISONS[name](_number(value), float(operand))


def _number(value: object) -> float:
    """Convert a value to a number, or else to NaN, which fails every comparison."""
    try:
        return float(value) if isinstance(value, str | int | float) else nan
    except ValueError:
        return nan


def _matches_namespace(namespace: tuple[str, ...], condition: MatchCondition) -> bool:
    """Return whether a namespace starts or ends with a path, where "*" matches any label."""
    path = condition.path
    if condition.match_type == "suffix":
        namespace, path = namespace[::-1], path[::-1]
    return len(namespace) >= len(path) and all(
        wanted in ("*", label) for label, wanted in zip(namespace, path, strict=False)
    )
