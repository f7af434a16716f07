"""Replicated sessions for the OpenAI Agents SDK, which can continue on any machine.

>>> import consilience
>>> from consilience.openai_agents import ConsilienceSession
>>> with consilience.in_memory() as store:
...     session = ConsilienceSession("ada", store["sessions"])
...     # result = await Runner.run(agent, "What did I ask last?", session=session)

It needs the `openai-agents` extra of this package. Each item of a conversation is a
pattern with JSON as its text. An item with more than 64 KiB of JSON is split into chunks, which
are patterns too.

Item ids carry a hybrid logical clock, so an item sorts after every item that its machine had when
it was added, even if the wall clocks disagree. If two machines continue a session concurrently, it
has the items of both, and the items of one `add_items` call stay together.

Deleted items stay in the log. To be able to erase a user's data from the disk, give each user a
space, and call `Space.erase_all`.
"""

import asyncio
import json
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from agents import TResponseInputItem

from . import Observation, Space

if TYPE_CHECKING:
    # Added in version 0.8 of the SDK.
    from agents import SessionSettings

__all__ = ["ConsilienceSession"]

_T = TypeVar("_T")

# The maximum size of a pattern's text, in bytes.
_TEXT_MAX = 64 * 1024
# A pattern id has at most 256 bytes, and an item id is 35 bytes longer than its session name.
_NAME_MAX = 221
# An item id ends with `/<timestamp>-<random batch id>-<position in the batch>`. Old ids end with
# `/<timestamp>-<position>-<random number>`.
_ID_SUFFIX = re.compile(r"/([0-9]{20})-([0-9a-f]+)-([0-9a-f]+)$")
# The label of an item whose JSON is stored in chunks.
_CHUNKS_LABEL = re.compile(r"([0-9]+) chunks")


class _StoredItem(NamedTuple):
    content: TResponseInputItem
    pattern_ids: list[str]


class ConsilienceSession:
    """The history of one conversation. Pass it as the `session` argument of `Runner.run`."""

    session_settings: "SessionSettings | None" = None

    def __init__(self, session_id: str, space: Space) -> None:
        """Resume the session with this id, or start a new one."""
        self.session_id = session_id
        self._space = space

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the last `limit` items, or all items without a limit, oldest first."""
        if limit is None and self.session_settings is not None:
            limit = self.session_settings.limit
        if limit is not None and limit < 0:
            # As in `SQLiteSession`.
            limit = None
        items = await asyncio.to_thread(lambda: list(islice(self._newest_first(), limit)))
        return [item.content for item in reversed(items)]

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append items atomically."""
        # UTF-8 cannot encode a lone surrogate. Its backslash escape is valid JSON.
        encoded = [
            json.dumps(item, ensure_ascii=False).encode(errors="backslashreplace") for item in items
        ]
        await _write(partial(self._append, encoded, time.time_ns()))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item, and return it."""

        def pop() -> TResponseInputItem | None:
            for item in self._newest_first():
                # Another process may remove it concurrently.
                if self._space.remove_all(item.pattern_ids):
                    return item.content
            return None

        return await _write(pop)

    async def clear_session(self) -> None:
        """Remove all items."""

        def clear() -> None:
            self._space.remove_all(self._item_ids() + self._space.citing(self._chunk_episode))

        await _write(clear)

    @property
    def _name(self) -> str:
        """The session id, or its hash if it is too long to be part of a pattern id."""
        encoded = self.session_id.encode()
        return self.session_id if len(encoded) <= _NAME_MAX else sha256(encoded).hexdigest()

    @property
    def _item_episode(self) -> str:
        return f"session/{self._name}"

    @property
    def _chunk_episode(self) -> str:
        """Chunks cite their own episode, so that they are not listed as items."""
        return f"session-chunks/{self._name}"

    def _item_ids(self) -> list[str]:
        """Return the ids of all items, oldest first."""
        return sorted(self._space.citing(self._item_episode), key=_sort_key)

    def _newest_first(self) -> Iterator[_StoredItem]:
        """Read the items lazily. Skips an item until all of its chunks have been replicated."""
        for item_id in reversed(self._item_ids()):
            pattern = self._space.get(item_id)
            if pattern is None:
                continue
            if pattern.text:
                yield _StoredItem(json.loads(pattern.text), [item_id])
            elif label := _CHUNKS_LABEL.fullmatch(pattern.label or ""):
                chunk_ids = _chunk_ids(item_id, int(label[1]))
                chunks = map(self._space.get, chunk_ids)
                texts = [chunk.text for chunk in chunks if chunk is not None and chunk.text]
                if len(texts) == len(chunk_ids):
                    yield _StoredItem(json.loads("".join(texts)), [item_id, *chunk_ids])

    def _append(self, items: list[bytes], now: int) -> None:
        """Store JSON items in one atomic write. `now` is the wall clock in nanoseconds."""
        item_ids = self._space.citing(self._item_episode)
        latest = max((_sort_key(item_id)[0] for item_id in item_ids), default=0)
        batch = f"{self._name}/{max(now, latest + 1):020}-{secrets.token_hex(4)}"

        observations: list[Observation] = []
        for position, item in enumerate(items):
            observations += self._observations(f"{batch}-{position:04x}", item)
        self._space.observe_all(observations)

    def _observations(self, item_id: str, item: bytes) -> list[Observation]:
        """Return the patterns of an item. Its chunks come first, so that they replicate first."""
        episodes = [self._item_episode]
        if len(item) <= _TEXT_MAX:
            return [Observation(item_id, text=item.decode(), episodes=episodes)]

        texts = _split(item)
        chunks = [
            Observation(chunk_id, text=text, episodes=[self._chunk_episode])
            for chunk_id, text in zip(_chunk_ids(item_id, len(texts)), texts, strict=True)
        ]
        return [*chunks, Observation(item_id, label=f"{len(texts)} chunks", episodes=episodes)]


def _sort_key(item_id: str) -> tuple[int, int, int, str]:
    """Sort ids numerically, because a field can be wider than its zero padding.

    Ids that do not match `_ID_SUFFIX` sort first.
    """
    suffix = _ID_SUFFIX.search(item_id)
    if suffix is None:
        return 0, 0, 0, item_id
    # The decimal positions in old ids keep their order when they are read as hexadecimal.
    return int(suffix[1]), int(suffix[2], 16), int(suffix[3], 16), item_id


def _chunk_ids(item_id: str, count: int) -> list[str]:
    digest = sha256(item_id.encode()).hexdigest()[:32]
    return [f"session-chunk/{digest}/{number}" for number in range(count)]


def _split(encoded: bytes) -> list[str]:
    """Split UTF-8 at character boundaries into texts of at most `_TEXT_MAX` bytes."""
    texts: list[str] = []
    start = 0
    while start < len(encoded):
        # This drops a character that is cut off at the end. The next text starts with it.
        text = encoded[start : start + _TEXT_MAX].decode(errors="ignore")
        texts.append(text)
        start += len(text.encode())
    return texts


async def _write(change: Callable[[], _T]) -> _T:
    """Run `change` in a thread, and delay a cancellation until it has ended.

    A thread cannot be cancelled, so the change could otherwise overtake the caller's next one.
    Only recent versions of the SDK have a helper for this.
    """
    future = asyncio.get_running_loop().run_in_executor(None, change)
    try:
        return await asyncio.shield(future)
    finally:
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
