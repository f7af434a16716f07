"""An embedded, peer-to-peer replicated store for AI memory.

>>> import consilience
>>> with consilience.in_memory() as store:
...     space = store["default"]
...     space.observe("walks-after-rain", text="Takes a long walk when the rain stops.")
...     space["walks-after-rain"].text
'Takes a long walk when the rain stops.'

All calls block with the GIL released. For asyncio, use `consilience.aio`.
"""

from importlib.metadata import version as _version

from . import _fork as _fork
from ._native import (
    Belief,
    Change,
    Fact,
    Feed,
    Memory,
    Model,
    Observation,
    PastChange,
    Pattern,
    Peer,
    Placement,
    Report,
    Space,
    Store,
    Watch,
    WrittenValue,
    in_memory,
    open,
)
from .errors import (
    BusyError,
    ClosedError,
    DamagedError,
    Error,
    FormatError,
    InvalidError,
    LockedError,
    NoStoreError,
    NotConnectedError,
    NotFoundError,
    OtherClusterError,
    ReadOnlyError,
    StorageError,
    TimeoutError,
    UnreachableError,
)

__version__ = _version("consilience")

__all__ = [
    "Belief",
    "BusyError",
    "Change",
    "ClosedError",
    "DamagedError",
    "Error",
    "Fact",
    "Feed",
    "FormatError",
    "InvalidError",
    "LockedError",
    "Memory",
    "Model",
    "NoStoreError",
    "NotConnectedError",
    "NotFoundError",
    "Observation",
    "OtherClusterError",
    "PastChange",
    "Pattern",
    "Peer",
    "Placement",
    "ReadOnlyError",
    "Report",
    "Space",
    "StorageError",
    "Store",
    "TimeoutError",
    "UnreachableError",
    "Watch",
    "WrittenValue",
    "in_memory",
    "open",
]
