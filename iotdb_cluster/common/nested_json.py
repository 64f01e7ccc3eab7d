"""Flattens nested JSON into named fields. File import and MQTT rules share it, so they give a key the same name."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

LIST_COLUMNS_MAX = 32  # a longer list is stored as one JSON string instead of one column per item


def add_field(fields: dict[str, Any], name: str, value: Any) -> None:
    """Add a field. A duplicate name gets a numeric suffix, so that no value is lost."""
    unique = name
    count = 1
    while unique in fields:
        count += 1
        unique = f"{name}_{count}"
    fields[unique] = value


def flatten(
    record: dict[str, Any] | list[Any], is_row: Callable[[Any], bool] | None = None, depth_max: float = float("inf")
) -> tuple[dict[str, Any], list[Any]]:
    """Return the fields of a record, and the items of its lists whose items all satisfy `is_row`.

    Nested fields are named `parent.child`, and the items of other lists `parent.0`. A name has at most `depth_max`
    parts; anything deeper becomes a JSON string.
    """
    fields: dict[str, Any] = {}
    rows: list[Any] = []
    _add_children(record, "", depth_max, is_row, fields, rows)
    return fields, rows


def _add_children(
    parent: dict[str, Any] | list[Any],
    prefix: str,
    depth_max: float,
    is_row: Callable[[Any], bool] | None,
    fields: dict[str, Any],
    rows: list[Any],
) -> None:
    for key, child in parent.items() if isinstance(parent, dict) else enumerate(parent):
        name = f"{prefix}{key}"
        if not isinstance(child, (dict, list)):
            add_field(fields, name, child)
        elif is_row is not None and isinstance(child, list) and child and all(map(is_row, child)):
            rows += child
        elif depth_max <= 1 or (isinstance(child, list) and len(child) > LIST_COLUMNS_MAX):
            add_field(fields, name, json.dumps(child, ensure_ascii=False))
        else:
            _add_children(child, f"{name}.", depth_max - 1, is_row, fields, rows)
