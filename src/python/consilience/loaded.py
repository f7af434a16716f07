"""What `Store.load` has added."""

from collections.abc import Sequence
from typing import Self, final


@final
class Loaded(int):
    """How many patterns contained something new. It also says what was not stored."""

    patterns: int
    """How many patterns the file has."""
    removed: int
    """How many of them were removed after the backup, and stay removed. `load(file, restore=True)` brings them back."""
    edited: Sequence[str]
    """The patterns that were edited in the file. That has no effect."""
    unknown_fields: Sequence[str]
    """Fields that have no meaning here. A later version may have written them."""

    def __new__(
        cls,
        changed: int,
        patterns: int,
        removed: int,
        edited: Sequence[str],
        unknown_fields: Sequence[str],
    ) -> Self:
        """Create the result of a call."""
        new = super().__new__(cls, changed)
        new.patterns, new.removed = patterns, removed
        new.edited, new.unknown_fields = edited, unknown_fields
        return new

    def __reduce__(self) -> tuple[type[Self], tuple[object, ...]]:
        """Let `pickle` and `copy` create it with all its arguments."""
        fields = self.patterns, self.removed, self.edited, self.unknown_fields
        return type(self), (int(self), *fields)
