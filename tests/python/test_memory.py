"""Tests of `Memory` and `Model`."""

import asyncio
import json
import multiprocessing
import pickle
import subprocess
import sys
import threading

import numpy as np
import pytest

import consilience
from consilience import InvalidError, Memory, Model, NotFoundError, aio

CAR = "Owns a Toyota Corolla"
QUESTION = "what car does she drive?"

pytestmark = pytest.mark.filterwarnings("ignore:searching by words only")


@pytest.fixture
def store(tmp_path):
    with consilience.open(tmp_path, connect=False) as store:
        yield store


def texts(facts):
    return [fact.text for fact in facts]


def test_search_and_recall_agree_with_the_command(store, tmp_path, model):
    def command(*arguments, **options):
        program = [sys.executable, "-m", "consilience", "--store", tmp_path]
        return subprocess.check_output([*program, *arguments], text=True, **options)

    memory = Memory(store)
    memory.remember(CAR, about="Ada")
    command("remember", "Is allergic to penicillin", "--about", "Ada", cwd=tmp_path)

    best = memory.search(QUESTION)[0]
    assert (best.text, best.about, best.author) == (CAR, "Ada", None)
    assert json.loads(command("search", QUESTION, "--json").splitlines()[0])["pattern"] == best.id
    prompt = "Which antibiotics must I avoid?"
    assert "penicillin" in memory.recall(prompt)
    hint = " (use search_nodes to find more)"
    assert memory.recall(prompt) == command("recall", input=prompt).replace(hint, "")
    assert store["default"].search(QUESTION) == []
    assert pickle.loads(pickle.dumps(best)) == best


def test_without_a_model_a_search_warns_and_matches_words(store):
    memory = Memory(store)
    memory.remember(CAR, about="Ada")
    with pytest.warns(UserWarning, match="Model.install"):
        assert texts(memory.search("Ada", 1)) == [CAR]
    with pytest.raises(NotFoundError, match="install"):
        Model()


def test_a_prompt_in_json_is_only_text(store):
    memory = Memory(store)
    memory.remember(CAR)
    assert CAR in memory.recall()
    assert memory.recall('{"unrelated": 1}') == ""


def test_a_space_scopes_every_call(store):
    ada, ben = Memory(store, "ada"), Memory(store, "ben")
    common = ada.remember("Drinks tea")
    assert ben.remember("Drinks tea").id == common.id
    car = ada.remember(CAR)

    assert (ben.search("Toyota"), ben.recall("Toyota")) == ([], "")
    ada.forget(common)
    assert ben.forgotten() == []
    for call in [ben.forget, ben.restore, ben.erase, lambda fact: ben.correct(fact, "Walks")]:
        with pytest.raises(NotFoundError):
            call(car)
    ada.erase(common)
    assert (texts(ada.facts()), texts(ben.facts())) == ([CAR], ["Drinks tea"])
    with pytest.raises(InvalidError, match="dot"):
        Memory(store, ".hidden")


def test_only_a_write_creates_a_space(store):
    memory = Memory(store, "ada")
    assert not any([memory.facts(), memory.forgotten(), memory.search("tea"), memory.recall()])
    assert store.spaces() == []
    Memory(store, "ada").remember(CAR)
    assert texts(memory.facts()) == [CAR]


def test_correcting_a_secret_warns_that_the_history_keeps_it(store):
    memory = Memory(store)
    with pytest.warns(UserWarning):
        fact = memory.remember("DB_PASSWORD=x8Kq2mVz91Lp")
    with pytest.warns(UserWarning, match="erase"):
        memory.correct(fact, "redacted")


def test_a_fact_is_corrected_forgotten_restored_and_erased(store, tmp_path):
    memory = Memory(store)
    fact = memory.remember(CAR)
    assert memory.correct(CAR, "Owns a Honda").id == fact.id
    with pytest.raises(InvalidError, match="Honda"):
        memory.remember(CAR)

    memory.forget(fact)
    assert (memory.facts(), texts(memory.forgotten())) == ([], ["Owns a Honda"])
    memory.restore(fact.id)
    assert texts(memory.search("Honda")) == ["Owns a Honda"]

    assert memory.erase(fact)
    assert memory.facts() == memory.forgotten() == []
    store.close()
    content = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"Honda" not in content and b"Corolla" not in content


def test_a_correction_to_a_known_text_returns_that_fact(store):
    memory = Memory(store)
    known = memory.remember("Walks")
    assert memory.correct(memory.remember(CAR), "Walks").id == known.id
    assert texts(memory.facts()) == ["Walks"]


def test_an_inexact_or_ambiguous_name_deletes_nothing(store):
    memory = Memory(store)
    first = memory.remember(CAR, about="Ada")
    memory.remember(CAR, about="Ben")
    for delete in [memory.forget, memory.erase]:
        with pytest.raises(NotFoundError):
            delete(first, "Toyota")
        with pytest.raises(InvalidError, match="several"):
            delete(first, CAR)
    assert len(memory.facts()) == 2


def test_the_asyncio_memory_has_every_method(tmp_path):
    async def main():
        async with aio.open(tmp_path, connect=False) as store:
            memory = aio.Memory(store, "ada")
            await asyncio.create_task(memory.remember(CAR))
            assert texts(await memory.search("Toyota")) == [CAR]
            assert await store.spaces() == ["ada"]

    asyncio.run(main())
    for blocking, wrapper in [(Memory, aio.Memory), (consilience.Store, aio.Store)]:
        assert {name for name in dir(blocking) if name[0] != "_"} <= set(dir(wrapper))


def test_the_model_returns_unit_vectors_in_order(model):
    vectors = model.embed([QUESTION, "The invoice for the second quarter is overdue", CAR])
    assert (vectors.shape, vectors.dtype) == ((3, model.dimensions), np.float32)
    assert np.allclose(np.linalg.norm(vectors, axis=1), 1)
    assert vectors[0] @ vectors[2] > vectors[0] @ vectors[1] + 0.2
    assert model.embed([]).shape == (0, model.dimensions)
    with pytest.raises(TypeError, match="list"):
        model.embed(CAR)


def test_install_downloads_only_a_missing_model(model, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:0")
    assert Model.install().name == Model.install(model.name).name == model.name
    monkeypatch.setenv("CONSILIENCE_MODEL_DIR", str(tmp_path))
    with pytest.raises(consilience.UnreachableError):
        Model.install()


def test_embedding_releases_the_gil(model):
    finished = []
    thread = threading.Thread(target=lambda: finished.append(model.embed([CAR] * 600)))
    interval = sys.getswitchinterval()
    # This thread can now only continue if the other one gives up the GIL.
    sys.setswitchinterval(1000)
    try:
        thread.start()
        assert not finished
    finally:
        sys.setswitchinterval(interval)
        thread.join()


def test_the_model_and_the_allocator_work_after_a_fork(store, model):
    memory = Memory(store)
    memory.remember(CAR, about="Ada")
    memory.search(QUESTION)
    stop = threading.Event()

    def allocate():
        while not stop.is_set():
            store["busy"].observe_columns(map(str, range(200)), embeddings=np.ones((200, 384)))

    def child():
        assert texts(memory.search(QUESTION)) == [CAR]

    thread = threading.Thread(target=allocate)
    thread.start()
    try:
        for _ in range(10):
            process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
            process.start()
            process.join(60)
            assert process.exitcode == 0
    finally:
        stop.set()
        thread.join()


@pytest.mark.parametrize("shared", [None, "team"])
def test_erasing_an_imported_fact_names_its_file(tmp_path, shared):
    notes = tmp_path / "notes.md"
    notes.write_text("# Billing\n\n- Deploys on Tuesdays\n")
    with consilience.open(tmp_path / "store") as store:
        store.share("team", member="ada")
        options = ["--store", tmp_path / "store", "--memory", shared or "personal"]
        command = [sys.executable, "-m", "consilience", *options]
        subprocess.run([*command, "mcp", "--import", notes, "--yes"], check=True)
        with pytest.warns(UserWarning, match="imported from .*notes.md"):
            assert Memory(store, shared=shared).erase("Deploys on Tuesdays")


def test_a_text_names_one_fact_however_often_it_was_deleted(store, tmp_path):
    memory = Memory(store)
    for _ in range(2):
        memory.remember(CAR)
        memory.forget(CAR)
    assert texts(memory.forgotten()) == [CAR]

    memory.restore(CAR)
    assert (texts(memory.facts()), memory.forgotten()) == ([CAR], [])
    assert memory.erase(CAR)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not any(CAR.encode() in path.read_bytes() for path in files)


@pytest.mark.parametrize(
    "erase", [lambda space: space.erase_all(), lambda space: space.erase(list(space))]
)
def test_erasing_in_a_space_covers_pins_and_the_paths_of_imported_files(tmp_path, erase):
    directory, note = tmp_path / "store", tmp_path / "divorce.md"

    def command(*arguments):
        program = [sys.executable, "-m", "consilience", "--store", directory]
        return subprocess.check_output([*program, *arguments], text=True, cwd=tmp_path)

    def has_path():
        return any(b"divorce" in path.read_bytes() for path in directory.glob("imports/*.json"))

    note.write_text(CAR)
    command("mcp", "--import", note)
    command("pin", "Toyota")
    assert has_path()
    assert '"pin-' in command("dump", "--all")

    with consilience.open(directory, connect=False) as store:
        space = store["default"]
        with pytest.warns(UserWarning, match="divorce.md"):
            assert erase(space)
    assert not has_path()
    assert '"pin-' not in command("dump", "--all")
