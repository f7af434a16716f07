"""Converts the `filter` and `metadata` arguments to the JSON that the library parses."""

import json
import sys
from collections.abc import Mapping
from datetime import datetime
from typing import Any

_OPERATORS = {"$eq", "$ne", "$in", "$nin", "$gt", "$gte", "$lt", "$lte", "$exists"}
_SPECIAL_KEYS = {"$and", "$or", "$not", "$observed", "$confidence"}


def to_json(filter: object) -> str:
    """Serialize a filter. The library validates the result."""
    return json.dumps(_format_times(filter), ensure_ascii=False, allow_nan=False, default=_convert)


def _format_times(filter: object) -> object:
    """Return a copy of `filter` in which the bounds of `$observed` are RFC 3339 strings.

    A `datetime` anywhere else stays an error, because metadata has no fixed format for times.
    """
    if not isinstance(filter, Mapping):
        return filter

    formatted = dict(filter)
    for key, value in filter.items():
        if key in ("$and", "$or") and isinstance(value, list | tuple):
            formatted[key] = [_format_times(nested) for nested in value]
        elif key == "$not":
            formatted[key] = _format_times(value)
        elif key == "$observed" and isinstance(value, Mapping):
            formatted[key] = {operator: _format_time(bound) for operator, bound in value.items()}
    return formatted


def _format_time(bound: object) -> object:
    if not isinstance(bound, datetime):
        return bound
    # A naive `datetime` is local time, as elsewhere in Python.
    aware = bound.astimezone() if bound.utcoffset() is None else bound
    return aware.isoformat()


def _convert(value: object) -> object:
    """Convert the collections that `json` does not serialize by itself."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, set | frozenset):
        return list(value)
    if _is_numpy_scalar(value):
        return _convert_scalar(value)
    raise TypeError(f"a filter cannot contain a value of type {type(value).__name__} here")


def _is_numpy_scalar(value: object) -> bool:
    # numpy is optional, and a program that has its values has imported it.
    numpy = sys.modules.get("numpy")
    # Its times and durations are left out, because they would lose their unit.
    return numpy is not None and isinstance(value, numpy.generic) and value.dtype.kind in "biuf"


def _convert_scalar(value: Any) -> object:
    if not _is_numpy_scalar(value):
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    # The shortest decimal form keeps `float32(0.1)` equal to 0.1 in filters.
    return float(str(value)) if value.dtype.kind == "f" else value.item()


# `json.dumps` would create an encoder for each call.
metadata_to_json = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, default=_convert_scalar
).encode


def find_operator(metadata: Mapping[str, object]) -> str | None:
    """Return an operator which shows that the `metadata` of a query was meant as a filter."""
    found = _SPECIAL_KEYS.intersection(metadata)
    for value in metadata.values():
        if isinstance(value, Mapping):
            found |= _OPERATORS.intersection(value)
    return min(found, default=None)
