"""Tests of the asyncio API."""

import asyncio
import time
from pathlib import Path

from consilience import Change, aio


def test_calls_are_awaited_and_changes_arrive(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store", connect=False) as store:
            space = await store.space("default")
            cursor = await space.cursor()
            changes = space.watch(cursor)
            first = asyncio.ensure_future(anext(changes))
            await asyncio.sleep(1.2)  # longer than one poll interval
            await space.observe("tea", text="Likes green tea.")
            change = await asyncio.wait_for(first, 10)
            assert isinstance(change, Change.Updated) and change.pattern.id == "tea"
            assert [found.id for found, _ in await space.search("Which tea?")] == ["tea"]
            assert [pattern.id async for pattern in space] == ["tea"]
            assert await space.remove("tea") and await space.get("tea") is None
            assert await store.spaces() == ["default"]

    asyncio.run(main())


def test_filters_and_beliefs_are_awaited(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store", connect=False) as store:
            space = await store.space("default")
            await space.observe("old", text="Tea.", embedding=[1, 0], metadata={"year": 2019})
            await space.observe("new", text="Tea.", embedding=[1, 0], metadata={"year": 2024})
            recent = {"year": {"$gte": 2020}}
            assert [hit.id for hit in await space.matching(filter=recent)] == ["new"]
            assert [hit.id for hit, _ in await space.search("tea", filter=recent)] == ["new"]
            assert [hit.id for hit, _ in await space.similar([1, 0], filter=recent)] == ["new"]
            [belief] = await space.current_beliefs()
            assert sorted(belief.members) == ["new", "old"]
            await space.set_belief_threshold(0.95)
            assert await space.belief_threshold() == 0.95

    asyncio.run(main())


def test_watchers_do_not_block_writes_and_end_on_close(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store", connect=False) as store:
            space = await store.space("default")

            async def watch() -> int:
                return len([change async for change in space.watch()])

            watching = [asyncio.ensure_future(watch()) for _ in range(40)]
            await asyncio.sleep(0.5)
            start = time.monotonic()
            await space.observe("tea", text="Likes green tea.")
            assert time.monotonic() - start < 0.5
            await asyncio.sleep(0.5)
        assert await asyncio.wait_for(asyncio.gather(*watching), 10) == [2] * 40

    asyncio.run(main())


def test_a_blocking_call_does_not_stall_the_event_loop(tmp_path: Path) -> None:
    async def main() -> int:
        async with aio.open(tmp_path / "store", connect=False) as store:
            waiting = asyncio.ensure_future(store.wait_in_sync(0.5))
            ticks = 0
            while not waiting.done():
                await asyncio.sleep(0.01)
                ticks += 1
            assert waiting.exception() is not None
            return ticks

    assert asyncio.run(main()) > 0
