"""One exception class per error kind. Most also derive from the matching built-in exception."""

import builtins


class Error(Exception):
    """The base class of all store errors."""

    reason: str | None = None
    """The specific condition, such as `"disk_full"` or `"process_suspended"`, if it is known."""


class InvalidError(Error, ValueError):
    """An argument is invalid. Nothing was changed."""


class NotFoundError(Error, LookupError):
    """A space, peer, fact or model does not exist, or changes are no longer available."""


class DamagedError(Error):
    """A pattern's stored data is corrupt. A peer may restore it."""


class StorageError(Error, OSError):
    """The disk has failed or is full, or a file cannot be read or written."""


class ReadOnlyError(Error, PermissionError):
    """The store is read-only."""


class NoStoreError(Error, FileNotFoundError):
    """The directory does not contain a store."""


class LockedError(Error):
    """Another program has the store open exclusively."""


class FormatError(Error):
    """The store or backup is in the format of a different version."""


class UnreachableError(Error, ConnectionError):
    """A peer cannot be reached."""


class NotConnectedError(Error, ConnectionError):
    """The store has not joined a cluster, or was opened with `connect=False`."""


class OtherClusterError(Error):
    """The store belongs to a different cluster."""


class TimeoutError(Error, builtins.TimeoutError):
    """The operation timed out."""


class BusyError(Error):
    """The store is overloaded, or the space is being dropped. Try again later."""


class ClosedError(Error):
    """The store is closed, or has failed and must be reopened.

    If `reason` is `"space_dropped"`, only one space is affected: it was dropped from this node.
    """
