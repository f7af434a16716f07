"""Tests of `ConsilienceVectorStore`, with LlamaIndex's `SimpleVectorStore` as the oracle."""

import asyncio
from random import Random
from typing import Any

import pytest
from llama_index.core import Document, VectorStoreIndex
from llama_index.core.base.llms.types import ChatMessage
from llama_index.core.embeddings import BaseEmbedding
from llama_index.core.memory import VectorMemoryBlock
from llama_index.core.retrievers import VectorIndexRetriever
from llama_index.core.schema import IndexNode, NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores import SimpleVectorStore
from llama_index.core.vector_stores.types import (
    FilterCondition,
    FilterOperator,
    MetadataFilter,
    MetadataFilters,
    VectorStoreQuery,
    VectorStoreQueryMode,
)
from llama_index.core.vector_stores.utils import build_metadata_filter_fn

from consilience import Space
from consilience.llama_index import ConsilienceVectorStore

IDS = [f"node-{number}" for number in range(30)]
DOCUMENTS = ["a.txt", "b.txt", "c.txt"]
WORDS = ["tea", "rain", "お茶", "дождь"]


class Letters(BaseEmbedding):
    """An embedding model that counts letters."""

    def _get_text_embedding(self, text: str) -> list[float]:
        return [0.1 + text.lower().count(letter) for letter in "abcdefghijklmnopqrstuvwxyz"]

    def _get_query_embedding(self, query: str) -> list[float]:
        return self._get_text_embedding(query)

    async def _aget_query_embedding(self, query: str) -> list[float]:
        return self._get_text_embedding(query)


def random_node(choose: Random) -> TextNode:
    document = RelatedNodeInfo(node_id=choose.choice(DOCUMENTS))
    return TextNode(
        id_=choose.choice(IDS),
        text=choose.choice(WORDS),
        embedding=[choose.gauss() for _ in range(4)],
        metadata={"word": choose.choice(WORDS), "year": choose.randrange(3), "tags": WORDS[:2]},
        relationships={NodeRelationship.SOURCE: document} if choose.random() < 0.9 else {},
    )


def supported_conditions() -> list[FilterCondition]:
    """Early versions of LlamaIndex declare `NOT`, but cannot evaluate it."""
    negated = MetadataFilters(
        filters=[MetadataFilter(key="a", value=1)], condition=FilterCondition.NOT
    )
    try:
        build_metadata_filter_fn(lambda _: {}, negated)("node")
    except ValueError:
        return [FilterCondition.AND, FilterCondition.OR]
    return list(FilterCondition)


def random_filters(choose: Random) -> MetadataFilters | None:
    word, year = choose.choice(WORDS), choose.randrange(3)
    conditions = [
        MetadataFilter(key="word", value=word),
        MetadataFilter(key="year", value=year),
        MetadataFilter(key="missing", value=year),
        MetadataFilter(key="ref_doc_id", value=choose.choice(DOCUMENTS)),
        MetadataFilter(key="word", value=word, operator=FilterOperator.NE),
        MetadataFilter(key="word", value=[word, "tea"], operator=FilterOperator.IN),
        MetadataFilter(key="year", value=year, operator=FilterOperator.GTE),
        MetadataFilter(key="tags", value=word, operator=FilterOperator.CONTAINS),
    ]
    some = choose.sample(conditions, choose.choice([0, 1, 1, 2]))
    condition = choose.choice([FilterCondition.AND, *supported_conditions()])
    return choose.choice([None, MetadataFilters(filters=list(some), condition=condition)])


@pytest.mark.parametrize("seed", range(5))
def test_random_operations_match_simple_vector_store(space: Space, seed: int) -> None:
    choose = Random(seed)
    ours, theirs = ConsilienceVectorStore(space), SimpleVectorStore()
    for _ in range(300):
        ids = choose.choice([None, choose.sample(IDS, 10)])
        filters = random_filters(choose)
        match choose.randrange(20):
            case 0:
                document = choose.choice(DOCUMENTS)
                ours.delete(document)
                theirs.delete(document)
            case 1 if ids or filters:
                ours.delete_nodes(ids, filters)
                theirs.delete_nodes(ids, filters)
            case 2 if choose.random() < 0.1:
                ours.clear()
                theirs.clear()
            case _:
                nodes = [random_node(choose) for _ in range(choose.randrange(4))]
                assert ours.add(nodes) == theirs.add(nodes)
        assert {node.node_id for node in ours.get_nodes()} == set(theirs.data.embedding_dict)
        query = VectorStoreQuery(
            query_embedding=[choose.gauss() for _ in range(4)],
            similarity_top_k=choose.choice([1, 3, 100]),
            filters=filters,
            node_ids=ids,
        )
        found, expected = ours.query(query), theirs.query(query)
        assert found.ids == expected.ids
        assert found.similarities == pytest.approx(expected.similarities, abs=1e-5)


def test_nodes_round_trip(space: Space) -> None:
    store, choose = ConsilienceVectorStore(space), Random(1)
    nodes = {node.node_id: node for node in (random_node(choose) for _ in range(100))}
    store.add(list(nodes.values()))
    found = store.get_nodes(list(nodes))
    assert len(found) == len(nodes)
    for node in found:
        node.embedding = nodes[node.node_id].embedding
        assert node == nodes[node.node_id]


def retrieved(index: VectorStoreIndex, question: str, **options: Any) -> list[str]:
    retriever = index.as_retriever(similarity_top_k=1, **options)
    return [found.get_content() for found in retriever.retrieve(question)]


def test_two_indexes_share_a_space(space: Space) -> None:
    store = ConsilienceVectorStore(space)
    first = VectorStoreIndex.from_vector_store(store, embed_model=Letters())
    texts = {"drink": "Ada likes tea.", "weather": "It rains in Zürich.", "code": "X7 is a robot."}
    for name, text in texts.items():
        first.insert(Document(id_=name, text=text, metadata={"topic": name}))
    other = VectorStoreIndex.from_vector_store(ConsilienceVectorStore(space), embed_model=Letters())
    assert retrieved(other, "zurich rain") == ["It rains in Zürich."]
    only = MetadataFilters(filters=[MetadataFilter(key="topic", value="drink")])
    assert retrieved(other, "zurich rain", filters=only) == ["Ada likes tea."]
    assert retrieved(other, "zurich rain", doc_ids=["code"]) == ["X7 is a robot."]
    assert retrieved(other, "Who is X7?", vector_store_query_mode="text_search") == [texts["code"]]
    assert retrieved(other, "Who is X7?", vector_store_query_mode="hybrid") == [texts["code"]]
    other.update_ref_doc(Document(id_="weather", text="It snows in Zürich."))
    assert retrieved(first, "zurich rain") == ["It snows in Zürich."]
    other.delete_ref_doc("weather")
    assert sorted(node.get_content() for node in store.get_nodes()) == [
        texts["drink"],
        texts["code"],
    ]


def test_patterns_from_other_programs_are_retrieved(space: Space) -> None:
    space.observe("units", text="Use metres.", embedding=Letters().get_text_embedding("metres"))
    index = VectorStoreIndex.from_vector_store(ConsilienceVectorStore(space), embed_model=Letters())
    assert retrieved(index, "Metres or miles?") == ["Use metres."]


def test_it_works_as_a_vector_memory_block(space: Space) -> None:
    async def main() -> None:
        memory = VectorMemoryBlock(
            vector_store=ConsilienceVectorStore(space), embed_model=Letters(), similarity_top_k=1
        )
        for session, text in (("ada", "I like tea."), ("ben", "I like coffee.")):
            message = ChatMessage(text, additional_kwargs={"session_id": session})
            await memory.aput([message])
        question = [ChatMessage("Which coffee do I like?")]
        assert "I like tea." in await memory.aget(question, session_id="ada")

    asyncio.run(main())


def test_other_query_modes_are_errors(space: Space) -> None:
    query = VectorStoreQuery(query_embedding=[1.0], mode=VectorStoreQueryMode.MMR)
    with pytest.raises(ValueError, match='unsupported query mode "mmr"'):
        ConsilienceVectorStore(space).query(query)


def test_a_retriever_finds_only_its_node_ids(space: Space) -> None:
    index = VectorStoreIndex.from_vector_store(ConsilienceVectorStore(space), embed_model=Letters())
    index.insert_nodes([TextNode(id_=text, text=text) for text in ("tea", "green tea", "rain")])
    for mode in ("default", "hybrid", "text_search"):
        for node_ids, expected in ((["green tea", "rain"], ["green tea"]), (["missing"], [])):
            retriever = VectorIndexRetriever(
                index,
                similarity_top_k=1,
                node_ids=node_ids,
                vector_store_query_mode=VectorStoreQueryMode(mode),
            )
            assert [found.node_id for found in retriever.retrieve("tea")] == expected


def test_index_nodes_do_not_hide_text_nodes(space: Space) -> None:
    store = ConsilienceVectorStore(space)
    index = VectorStoreIndex.from_vector_store(store, embed_model=Letters())
    index.insert_nodes([TextNode(text="tea"), IndexNode(id_="link", text="rain", index_id="other")])
    assert retrieved(index, "tea") == ["tea"]

    query = VectorStoreQuery(Letters().get_text_embedding("tea"), node_ids=["link"])
    reopened = ConsilienceVectorStore(space).query(query)
    assert [node.get_content() for node in reopened.nodes or []] == ["tea"]

    store.delete_nodes(["link"])
    assert retrieved(index, "tea") == ["tea"]


def test_an_empty_text_replaces_the_earlier_one(space: Space) -> None:
    store = ConsilienceVectorStore(space)
    for texts in (["", "tea", ""], ["tea"], [""], [""], [" "], ["rain", ""], ["rain"]):
        store.add([TextNode(id_="node", text=text, embedding=[1.0]) for text in texts])
        assert [node.get_content() for node in store.get_nodes()] == texts[-1:]
        assert bool(space.search("tea")) == (texts[-1] == "tea")


def test_alpha_weighs_vectors_against_words(space: Space) -> None:
    store = ConsilienceVectorStore(space)
    store.add(
        [
            TextNode(id_="similar", text="rain", embedding=[1.0, 0.0]),
            TextNode(id_="literal", text="tea", embedding=[0.0, 1.0]),
        ]
    )

    def ranking(alpha: float) -> list[str] | None:
        mode = VectorStoreQueryMode.HYBRID
        return store.query(
            VectorStoreQuery([1.0, 0.0], 2, query_str="tea", mode=mode, alpha=alpha)
        ).ids

    assert ranking(0) == ["literal"]
    assert ranking(0.3) == ["literal", "similar"]
    assert ranking(0.7) == ranking(1) == ["similar", "literal"]
    with pytest.raises(ValueError, match="alpha must be between 0 and 1"):
        ranking(1.5)


@pytest.mark.parametrize("option", ["alpha", "sparse_top_k", "hybrid_top_k"])
def test_options_without_effect_cause_a_warning(space: Space, option: str) -> None:
    options: dict[str, Any] = {option: 1}
    with pytest.warns(UserWarning, match=f"{option} is ignored"):
        ConsilienceVectorStore(space).query(VectorStoreQuery([1.0], **options))
