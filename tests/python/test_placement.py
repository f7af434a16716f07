"""Tests of adding, pausing and dropping spaces."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

import consilience
from consilience import aio

LOCAL = ["/ip4/127.0.0.1/tcp/0"]


@pytest.fixture
def old(tmp_path: Path) -> Iterator[consilience.Store]:
    """Return a connected store that has one pattern in each of the spaces "red" and "blue"."""
    with consilience.open(tmp_path / "old", connect=False) as store:
        for name in ["red", "blue"]:
            store[name].observe("tea", text="Likes green tea.")
        store.connect(listen=LOCAL, mdns=False)
        yield store


def summary(store: consilience.Store) -> list[tuple[str, str, int]]:
    return [(row.space, row.state, row.replicas) for row in store.placement()]


def test_a_space_moves_to_a_node_without_spaces(tmp_path: Path, old: consilience.Store) -> None:
    red = old["red"]
    with consilience.open(tmp_path / "new", connect=False) as new:
        new.connect(listen=LOCAL, mdns=False, spaces=[])
        new.join(old.invite())
        new.wait_in_sync()
        assert new.placement() == []

        new.add_space("red")
        old.drop_space("red")
        assert new.spaces() == ["red"] and new["red"].ids() == ["tea"]
        assert summary(old) == [("blue", "replicated", 1), ("red", "dropped", 1)]
        assert old.placement()[1].unreachable_replicas == 0
        assert repr(old.placement()[1]) == '<Placement "red": dropped, replicas: 1>'
        for use in [lambda: old["red"], lambda: red.get("tea"), lambda: red.cite("tea", ["ep"])]:
            with pytest.raises(consilience.ClosedError) as raised:
                use()
            assert raised.value.reason == "space_dropped"

        old.add_space("red")
        old.wait_in_sync()
        assert red.ids() == ["tea"]


def test_failed_changes_keep_the_space(old: consilience.Store) -> None:
    with pytest.raises(TimeoutError, match="was kept"):
        old.drop_space("red", timeout=0)
    with pytest.raises(consilience.InvalidError):
        old.drop_space("red", timeout=-1)
    with pytest.raises(consilience.InvalidError, match="starts with a dot"):
        old.add_space(".local")
    with pytest.raises(consilience.NotFoundError):
        old.pause_space("typo")

    old["red"].cite("tea", ["ep"])
    assert summary(old) == [("blue", "replicated", 1), ("red", "replicated", 1)]


def test_placement_needs_a_connection() -> None:
    with consilience.in_memory() as store, pytest.raises(consilience.NotConnectedError):
        store.add_space("red")


def test_placement_is_awaited_and_a_drop_fails_watchers(
    tmp_path: Path, old: consilience.Store
) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "new", connect=False) as store:
            await store.connect(listen=LOCAL, mdns=False, spaces=["blue"])
            await store.join(old.invite())
            await store.add_space("red")
            await store.wait_in_sync()
            changes = (await store.space("red")).watch()
            await anext(changes)

            await store.pause_space("blue")
            await store.drop_space("red", timeout=60)
            assert [row.state for row in await store.placement()] == ["not replicated", "dropped"]
            with pytest.raises(consilience.ClosedError, match="dropped"):
                async for _ in changes:
                    pass

    asyncio.run(main())


@pytest.mark.parametrize("is_running", [False, True])
def test_connect_limits_a_store_that_open_has_connected(tmp_path: Path, is_running: bool) -> None:
    with consilience.open(tmp_path / "a") as a, consilience.open(tmp_path / "b") as b:
        for name in ["team", "diary"]:
            a[name].observe("note", text=name)
        if is_running:
            a.invite()
        with pytest.warns(UserWarning, match="may have been sent.*connect=False"):
            a.connect(spaces=["team"])
        b.join(a.invite())
        b.wait_in_sync()
        assert b.spaces() == ["team"]


def test_the_spaces_of_connect_limit_later_programs(tmp_path: Path) -> None:
    with consilience.open(tmp_path / "a", connect=False) as a:
        for name in ["team", "diary"]:
            a[name].observe("note", text=name)
        a.connect(listen=LOCAL, mdns=False, spaces=["team"])

    with consilience.open(tmp_path / "a") as a, consilience.open(tmp_path / "b") as b:
        b.join(a.invite())
        b.wait_in_sync()
        assert b.spaces() == ["team"]


def test_an_erasure_names_the_remote_that_it_does_not_reach(
    tmp_path: Path, old: consilience.Store, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "remote").mkdir()
    old.add_remote(tmp_path / "remote")
    old.pause_space("red")
    with pytest.warns(UserWarning, match='stale copy of the space "red"'):
        old["red"].erase(["tea"])
    old.sync_remotes()
    assert "erasure has not been delivered" in caplog.text
