"""A replicated vector store for LlamaIndex.

>>> import consilience
>>> from consilience.llama_index import ConsilienceVectorStore
>>> with consilience.in_memory() as store:
...     vectors = ConsilienceVectorStore(store["documents"])
...     # index = VectorStoreIndex.from_vector_store(vectors)

It needs the `llama-index` extra of this package. Each node is stored as a pattern with its
text and embedding, and cites its source document as an episode. The rest of the node goes into the
pattern's metadata. Queries also return patterns that other programs wrote to the space.

- All machines must use the same `embed_model`.
- `index.as_retriever(vector_store_query_mode="hybrid")` adds full-text search.
- With `VectorMemoryBlock(vector_store=vectors, embed_model=embedding)`, an agent recalls earlier
  messages of its session. Create one block per session: a block keeps its first session's filter.
- Once an index with `store_nodes_override=True` has added a node, it finds only its own nodes.
- A node holds at most 64 KiB of text and about 3 KiB of metadata, because LlamaIndex repeats the
  metadata within each node, and a pattern's metadata is limited to 16 KiB.
"""

import asyncio
import warnings
from collections.abc import Sequence
from typing import Any

from llama_index.core.base.embeddings.base import BaseEmbedding
from llama_index.core.schema import BaseNode, ImageNode, IndexNode, TextNode
from llama_index.core.vector_stores.types import (
    BasePydanticVectorStore,
    FilterCondition,
    FilterOperator,
    MetadataFilter,
    MetadataFilters,
    VectorStoreQuery,
    VectorStoreQueryMode,
    VectorStoreQueryResult,
)
from llama_index.core.vector_stores.utils import (
    build_metadata_filter_fn,
    metadata_dict_to_node,
    node_to_metadata_dict,
)

from . import Model, Observation, Pattern, Space

__all__ = ["ConsilienceEmbedding", "ConsilienceVectorStore"]

_Ranking = list[tuple[Pattern, float]]

# A pattern's text can be replaced, but cannot be removed or empty. To clear it, `add` writes a
# placeholder and sets a flag in the metadata.
_PLACEHOLDER = " "
_IS_EMPTY = "_text_is_empty"

# `VectorStoreIndex` also keeps nodes of these types in its own document store, and `as_retriever`
# passes their ids as `node_ids` in every query.
_DOCSTORE_TYPES = (ImageNode, IndexNode)

# A weighted hybrid query fuses at least this many results of each search, like `Space.search`.
_CANDIDATES = 100


class ConsilienceEmbedding(BaseEmbedding):
    """Makes a `Model` the `embed_model` of an index."""

    _model: Any

    def __init__(self, model: Model) -> None:
        """Embed texts and queries with `model`."""
        super().__init__(model_name=model.name, embed_batch_size=256)
        self._model = model

    def _embed(self, texts: list[str], *, query: bool = False) -> list[list[float]]:
        model: Model = self._model
        return model(texts, query=query)

    def _get_text_embeddings(self, texts: list[str]) -> list[list[float]]:
        return self._embed(texts)

    def _get_text_embedding(self, text: str) -> list[float]:
        return self._embed([text])[0]

    def _get_query_embedding(self, query: str) -> list[float]:
        return self._embed([query], query=True)[0]

    async def _aget_text_embeddings(self, texts: list[str]) -> list[list[float]]:
        return await asyncio.to_thread(self._get_text_embeddings, texts)

    async def _aget_text_embedding(self, text: str) -> list[float]:
        return await asyncio.to_thread(self._get_text_embedding, text)

    async def _aget_query_embedding(self, query: str) -> list[float]:
        return await asyncio.to_thread(self._get_query_embedding, query)


class ConsilienceVectorStore(BasePydanticVectorStore):
    """A vector store backed by a space, for `VectorStoreIndex` and `VectorMemoryBlock`."""

    stores_text: bool = True
    _space: Any
    # The ids of the image and index nodes added through this object. `as_retriever` keeps passing
    # them after the nodes are deleted, when their type can no longer be read from the space.
    _docstore_ids: Any

    def __init__(self, space: Space) -> None:
        """Use all patterns in `space` as nodes."""
        super().__init__(stores_text=True)
        self._space = space
        self._docstore_ids = set()

    @property
    def client(self) -> Space:
        """The underlying space."""
        space: Space = self._space
        return space

    def add(self, nodes: Sequence[BaseNode], **_: Any) -> list[str]:
        """Add or replace nodes atomically."""
        latest = {node.node_id: node for node in nodes}
        self.client.observe_all([self._observation(node) for node in latest.values()])
        self._docstore_ids.update(
            node.node_id for node in nodes if isinstance(node, _DOCSTORE_TYPES)
        )
        return [node.node_id for node in nodes]

    def _observation(self, node: BaseNode) -> Observation:
        text = node.get_content() or None
        metadata = node_to_metadata_dict(node, remove_text=True)
        if text is None and (old := self.client.get(node.node_id)) and old.text:
            text = _PLACEHOLDER
            metadata[_IS_EMPTY] = True
        return Observation(
            node.node_id,
            text=text,
            episodes=[node.ref_doc_id] if node.ref_doc_id else None,
            embedding=node.get_embedding(),
            metadata=metadata,
        )

    async def async_add(self, nodes: Sequence[BaseNode], **_: Any) -> list[str]:
        """Like `add`, without blocking the event loop."""
        return await asyncio.to_thread(self.add, nodes)

    def get_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        """Return the nodes that match the filters. Without `node_ids`, consider all nodes."""
        patterns = self.client if node_ids is None else map(self.client.get, node_ids)
        return [_node(pattern) for pattern in patterns if pattern and _matches(pattern, filters)]

    def delete(self, ref_doc_id: str, **_: Any) -> None:
        """Remove the nodes of a document, on all machines."""
        only = MetadataFilters(filters=[MetadataFilter(key="ref_doc_id", value=ref_doc_id)])
        self.delete_nodes(self.client.citing(ref_doc_id), only)

    def delete_nodes(
        self,
        node_ids: list[str] | None = None,
        filters: MetadataFilters | None = None,
        **_: Any,
    ) -> None:
        """Remove the nodes that `get_nodes` returns, on all machines."""
        self.client.remove_all(node.node_id for node in self.get_nodes(node_ids, filters))

    def clear(self) -> None:
        """Remove everything in the space, on all machines."""
        self.client.remove_all(self.client.ids())

    def query(self, query: VectorStoreQuery, **_: Any) -> VectorStoreQueryResult:
        """Return the most relevant nodes with their scores, best first.

        `node_ids` restricts the search, unless it is empty or lists only image and index nodes:
        `as_retriever` passes such a list with every query, and does not mean it as a filter.

        In a hybrid query, `alpha` is the weight of the vector search, from 0 to 1. The full-text
        search has the remaining weight. Options that have no effect cause a warning.
        """
        _check_options(query)
        filters = query.filters or MetadataFilters(filters=[])
        equal = _equality_filters(filters)
        documents = query.doc_ids
        node_ids = self._requested_ids(query)
        # The space supports only equality filters. All other filters are applied here.
        is_pushed_down = len(equal) == len(filters.filters) and not documents and not node_ids

        def search(words: str | None, vector: list[float], count: int) -> _Ranking:
            limit = count if is_pushed_down else len(self.client)
            if words is None:
                ranking = self.client.similar(vector, limit, metadata=equal)
            else:
                ranking = self.client.search(words, limit, vector=vector, metadata=equal)
            return [
                (pattern, score)
                for pattern, score in ranking
                if (not node_ids or pattern.id in node_ids)
                and _matches(pattern, filters)
                and (not documents or (pattern.metadata or {}).get("ref_doc_id") in documents)
            ][:count]

        vector = query.query_embedding or []
        words = query.query_str or ""
        count = query.similarity_top_k
        if query.mode == VectorStoreQueryMode.DEFAULT:
            best = search(None, vector, count)
        elif query.mode == VectorStoreQueryMode.HYBRID and query.alpha is not None:
            candidates = max(count, _CANDIDATES)
            by_vector = search(None, vector, candidates) if vector and query.alpha > 0 else []
            by_words = search(words, [], candidates) if words and query.alpha < 1 else []
            best = _fuse(by_vector, by_words, query.alpha)[:count]
        elif query.mode in (VectorStoreQueryMode.HYBRID, VectorStoreQueryMode.TEXT_SEARCH):
            best = search(words, vector, count)
        else:
            message = (
                f'unsupported query mode "{query.mode.value}": use default, hybrid or text_search'
            )
            raise ValueError(message)
        return VectorStoreQueryResult(
            nodes=[_node(pattern) for pattern, _ in best],
            similarities=[score for _, score in best],
            ids=[pattern.id for pattern, _ in best],
        )

    async def aquery(self, query: VectorStoreQuery, **_: Any) -> VectorStoreQueryResult:
        """Like `query`, without blocking the event loop."""
        return await asyncio.to_thread(self.query, query)

    def _requested_ids(self, query: VectorStoreQuery) -> set[str]:
        """Return the ids that a query is restricted to, or an empty set if it is unrestricted."""
        node_ids = set(query.node_ids or ())
        for node_id in node_ids - self._docstore_ids:
            pattern = self.client.get(node_id)
            if pattern is None or not isinstance(_node(pattern), _DOCSTORE_TYPES):
                return node_ids
        return set()


def _check_options(query: VectorStoreQuery) -> None:
    """Reject an invalid `alpha`, and warn about options that have no effect."""
    ignored: dict[str, object] = {
        "sparse_top_k": query.sparse_top_k,
        "hybrid_top_k": query.hybrid_top_k,
    }
    if query.mode != VectorStoreQueryMode.HYBRID:
        ignored["alpha"] = query.alpha
    elif query.alpha is not None and not 0 <= query.alpha <= 1:
        message = f"alpha must be between 0 and 1, but is {query.alpha}"
        raise ValueError(message)

    for name, value in ignored.items():
        if value is not None:
            warnings.warn(f'{name} is ignored in query mode "{query.mode.value}"', stacklevel=3)


def _fuse(by_vector: _Ranking, by_words: _Ranking, alpha: float) -> _Ranking:
    """Combine two rankings by the weighted sum of their scores, each scaled to the range 0 to 1."""
    # Min-max normalization. Full-text scores have a natural minimum of 0 (no matching terms).
    # For cosine similarities, use the lowest one in the ranking.
    lowest_cosine = min((cosine for _, cosine in by_vector), default=0.0)
    patterns: dict[str, Pattern] = {}
    scores: dict[str, float] = {}
    for ranking, lowest, weight in ((by_vector, lowest_cosine, alpha), (by_words, 0.0, 1 - alpha)):
        for pattern, score in ranking:
            spread = ranking[0][1] - lowest
            scaled = (score - lowest) / spread if spread > 0 else 1.0
            patterns[pattern.id] = pattern
            scores[pattern.id] = scores.get(pattern.id, 0.0) + weight * scaled

    fused = [(patterns[pattern_id], score) for pattern_id, score in scores.items()]
    return sorted(fused, key=lambda result: result[1], reverse=True)


def _node(pattern: Pattern) -> BaseNode:
    metadata = pattern.metadata or {}
    if "_node_content" in metadata:
        is_empty = metadata.get(_IS_EMPTY) and pattern.text == _PLACEHOLDER
        return metadata_dict_to_node(metadata, None if is_empty else pattern.text)
    return TextNode(id_=pattern.id, text=pattern.text or "", metadata=metadata)


def _equality_filters(filters: MetadataFilters) -> dict[str, Any]:
    """Return the equality conditions that every matching node must satisfy."""
    if filters.condition in (FilterCondition.OR, FilterCondition.NOT):
        return {}
    return {
        each.key: each.value
        for each in filters.filters
        if isinstance(each, MetadataFilter) and each.operator == FilterOperator.EQ
    }


def _matches(pattern: Pattern, filters: MetadataFilters | None) -> bool:
    return build_metadata_filter_fn(lambda _: pattern.metadata or {}, filters)(pattern.id)
