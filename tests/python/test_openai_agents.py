"""Tests of `ConsilienceSession`, with the SDK's `SQLiteSession` as the oracle."""

import asyncio
import json
import random
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from agents import SQLiteSession
from agents.memory import Session

import consilience
from consilience import Observation, Space
from consilience.openai_agents import ConsilienceSession


def test_random_operations_match_sqlite_session(space: Space) -> None:
    async def main() -> None:
        choose = random.Random(1)
        ours, theirs = ConsilienceSession("ada", space), SQLiteSession("ada")
        other = ConsilienceSession("ben", space)
        assert isinstance(ours, Session)
        await other.add_items([{"role": "user", "content": "stays"}])
        for number in range(200):
            items: list[Any] = [
                {"role": "user", "content": f'{number}-{part} "ü"'}
                for part in range(choose.randrange(4))
            ]
            match choose.randrange(8):
                case 0:
                    assert await ours.pop_item() == await theirs.pop_item()
                case 1 if number % 50 == 0:
                    await ours.clear_session()
                    await theirs.clear_session()
                case _:
                    await ours.add_items(items)
                    await theirs.add_items(items)
            limit = choose.choice([None, -1, 0, 1, 3, 1000])
            assert await ours.get_items(limit) == await theirs.get_items(limit)
        assert len(await other.get_items()) == 1

    asyncio.run(main())


def messages(*contents: str) -> list[Any]:
    return [{"role": "user", "content": content} for content in contents]


def test_items_keep_their_order_when_the_clock_steps_back(
    space: Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number, now in enumerate([5000, 1000, 1000, 9000, 0]):
        monkeypatch.setattr(time, "time_ns", lambda now=now: now)
        asyncio.run(ConsilienceSession("ada", space).add_items(messages(str(number))))
    assert asyncio.run(ConsilienceSession("ada", space).get_items()) == messages(*"01234")


def test_concurrent_batches_with_equal_timestamps_stay_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 1000)
    large = "x" * 70_000
    with consilience.in_memory() as here, consilience.in_memory() as there:
        session = ConsilienceSession("ada", here["default"])
        first = messages("a", "b", "c")
        second = messages("d", large, "f")
        asyncio.run(session.add_items(first))
        asyncio.run(ConsilienceSession("ada", there["default"]).add_items(second))
        there.dump(tmp_path / "dump")
        here.load(tmp_path / "dump")
        assert asyncio.run(session.get_items()) in (first + second, second + first)


def test_sessions_of_earlier_versions_continue_in_order(space: Space) -> None:
    choose = random.Random(1)
    future = time.time_ns() * 2
    places = [(future, 0), (future, 9), (future, 10), (future, 9999), (future, 10_000)]
    places.append((future + 1, 0))
    old = messages(*map(str, places))
    space.observe_all(
        Observation(
            f"a/b/{timestamp:020}-{position:04}-{choose.getrandbits(32):08x}",
            text=json.dumps(item),
            episodes=["session/a/b"],
        )
        for (timestamp, position), item in zip(places, old, strict=True)
    )
    session = ConsilienceSession("a/b", space)
    asyncio.run(session.add_items(messages("new")))
    assert asyncio.run(session.get_items()) == old + messages("new")


@pytest.mark.parametrize("session_id", ["ada", "x" * 221, "ü" * 500], ids=len)
def test_items_of_any_size_are_stored_whole(space: Space, session_id: str) -> None:
    async def main() -> None:
        capacity = 64 * 1024 - len(json.dumps(messages("")[0]))
        contents = [
            "x" * capacity,
            "x" * (capacity + 1),
            "\0\ud800",
            "お茶🍵" * 30_000,
            " " * 200_000,
        ]
        items = messages(*contents)
        session = ConsilienceSession(session_id, space)
        await session.add_items(items)
        assert await session.get_items() == items
        assert await session.get_items(2) == items[-2:]

        assert await session.pop_item() == items[-1]
        assert await session.get_items() == items[:-1]
        assert not any((pattern.text or "").isspace() for pattern in space)

        await session.clear_session()
        assert len(space) == 0

    asyncio.run(main())


def test_an_item_is_hidden_while_a_chunk_is_missing(space: Space) -> None:
    session = ConsilienceSession("ada", space)
    asyncio.run(session.add_items(messages("small", "x" * 70_000)))
    space.remove(space.citing("session-chunks/ada")[0])
    assert asyncio.run(session.get_items(1)) == messages("small")


def test_a_cancelled_write_ends_before_its_caller_continues(space, monkeypatch):
    session = ConsilienceSession("ada", space)
    append, started, released = session._append, threading.Event(), threading.Event()

    def slow_append(*arguments):
        started.set()
        released.wait(60)
        append(*arguments)

    async def main():
        task = asyncio.create_task(session.add_items([{"role": "user", "content": "late"}]))
        await asyncio.to_thread(started.wait)
        for _ in range(5):
            task.cancel()
            await asyncio.sleep(0)
        has_returned_early = task.done()
        released.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert not has_returned_early and len(space) == 1

    monkeypatch.setattr(session, "_append", slow_append)
    asyncio.run(main())
