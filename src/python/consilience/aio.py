"""The asyncio API. Each call runs in a thread, so that it does not block the event loop.

>>> import asyncio
>>> from consilience import aio
>>> async def main() -> None:
...     async with aio.open() as store:
...         space = await store.space("default")
...         await space.observe("tea", text="Likes green tea.")
...         print([pattern.id for pattern, _ in await space.search("Which tea?")])
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, wraps
from os import PathLike
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from . import _native
from .errors import ClosedError

__all__ = ["Memory", "Space", "Store", "open"]

_Blocking = TypeVar("_Blocking")
_P = ParamSpec("_P")
_T = TypeVar("_T")

_POLL_SECONDS = 1.0
"""How long a thread blocks waiting for changes, in seconds, before it gets a chance to exit."""


def _awaitable(
    call: Callable[Concatenate[_Blocking, _P], _T],
) -> Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]]:
    """Wrap a blocking method in a coroutine that runs it in a thread."""

    @wraps(call)
    async def run(self: Any, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return await asyncio.to_thread(lambda: call(self.blocking, *args, **kwargs))

    return run


class Space:
    """A named set of patterns that is replicated as a unit. See `consilience.Space`."""

    def __init__(self, blocking: _native.Space) -> None:
        """Wrap a blocking space."""
        self.blocking = blocking

    observe = _awaitable(_native.Space.observe)
    observe_all = _awaitable(_native.Space.observe_all)
    observe_columns = _awaitable(_native.Space.observe_columns)
    cite = _awaitable(_native.Space.cite)
    retract = _awaitable(_native.Space.retract)
    remove = _awaitable(_native.Space.remove)
    remove_all = _awaitable(_native.Space.remove_all)
    erase = _awaitable(_native.Space.erase)
    erase_all = _awaitable(_native.Space.erase_all)
    forget = _awaitable(_native.Space.forget)
    forgotten = _awaitable(_native.Space.forgotten)
    bring_back = _awaitable(_native.Space.bring_back)
    get = _awaitable(_native.Space.get)
    ids = _awaitable(_native.Space.ids)
    similar = _awaitable(_native.Space.similar)
    search = _awaitable(_native.Space.search)
    citing = _awaitable(_native.Space.citing)
    matching = _awaitable(_native.Space.matching)
    vectors = _awaitable(_native.Space.vectors)
    history = _awaitable(_native.Space.history)
    current_beliefs = _awaitable(_native.Space.current_beliefs)
    belief_threshold = _awaitable(_native.Space.belief_threshold)
    set_belief_threshold = _awaitable(_native.Space.set_belief_threshold)
    cursor = _awaitable(_native.Space.cursor)

    async def __aiter__(self) -> AsyncIterator[_native.Pattern]:
        """Iterate over all patterns."""
        patterns = iter(self.blocking)
        while (pattern := await asyncio.to_thread(next, patterns, None)) is not None:
            yield pattern

    async def watch(
        self, cursor: str | None = None
    ) -> AsyncIterator[_native.Change.Reset | _native.Change.Updated | _native.Change.Removed]:
        """Yield changes until the store is closed. See `consilience.Space.watch`."""
        # A dedicated thread keeps the watch from starving the default executor.
        thread, loop = ThreadPoolExecutor(1), asyncio.get_running_loop()
        try:
            while True:
                changes = self.blocking.watch(cursor, timeout=_POLL_SECONDS)
                while (
                    change := await loop.run_in_executor(thread, next, changes, None)
                ) is not None:
                    yield change
                end = await self.cursor()
                cursor = changes.cursor or end
        except ClosedError as error:
            if error.reason == "space_dropped":
                raise
        finally:
            thread.shutdown(wait=False)


class Store:
    """An open store. See `consilience.Store`."""

    def __init__(self, opened: Callable[[], _native.Store]) -> None:
        """Defer the call to `opened` until the `async with` statement is entered."""
        self._open = opened

    async def __aenter__(self) -> Self:
        """Open the store."""
        self.blocking = await asyncio.to_thread(self._open)
        return self

    async def __aexit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        """Close the store."""
        await self.close()

    async def space(self, name: str) -> Space:
        """Return the space with this name. Its first write creates it."""
        return Space(await asyncio.to_thread(self.blocking.__getitem__, name))

    spaces = _awaitable(_native.Store.spaces)
    join = _awaitable(_native.Store.join)
    invite = _awaitable(_native.Store.invite)
    share = _awaitable(_native.Store.share)
    join_shared = _awaitable(_native.Store.join_shared)
    shared_memories = _awaitable(_native.Store.shared_memories)
    add_remote = _awaitable(_native.Store.add_remote)
    remove_remote = _awaitable(_native.Store.remove_remote)
    remotes = _awaitable(_native.Store.remotes)
    sync_remotes = _awaitable(_native.Store.sync_remotes)
    connect = _awaitable(_native.Store.connect)
    peers = _awaitable(_native.Store.peers)
    placement = _awaitable(_native.Store.placement)
    add_space = _awaitable(_native.Store.add_space)
    pause_space = _awaitable(_native.Store.pause_space)
    drop_space = _awaitable(_native.Store.drop_space)
    wait_in_sync = _awaitable(_native.Store.wait_in_sync)
    dump = _awaitable(_native.Store.dump)
    load = _awaitable(_native.Store.load)
    close = _awaitable(_native.Store.close)


class Memory:
    """Facts that can be searched by words, meaning and time. See `consilience.Memory`."""

    def __init__(
        self, store: Store, space: str | None = None, *, shared: str | None = None
    ) -> None:
        """Refer to a space or a shared memory, which the first call opens."""
        if not isinstance(store, Store):
            raise TypeError("`aio.Memory` needs a store from `aio.open`")
        self._store = store
        self._space = space
        self._shared = shared

    @cached_property
    def blocking(self) -> _native.Memory:
        """The same memory, with blocking methods."""
        return _native.Memory(self._store.blocking, self._space, shared=self._shared)

    remember = _awaitable(_native.Memory.remember)
    search = _awaitable(_native.Memory.search)
    recall = _awaitable(_native.Memory.recall)
    facts = _awaitable(_native.Memory.facts)
    correct = _awaitable(_native.Memory.correct)
    forget = _awaitable(_native.Memory.forget)
    forgotten = _awaitable(_native.Memory.forgotten)
    restore = _awaitable(_native.Memory.restore)
    erase = _awaitable(_native.Memory.erase)


def open(folder: str | PathLike[str] | None = None, *, connect: bool = True) -> Store:
    """Open a store in an `async with` statement. See `consilience.open`."""
    return Store(lambda: _native.open(folder, connect=connect))
