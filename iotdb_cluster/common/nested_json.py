"""Flattens nested JSON into named fields. File import and MQTT rules share it, so they give a key the same name."""

from __future__ import annotations

import json
import sys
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
    record: dict[str, Any],
    is_row: Callable[[Any], bool] | None = None,
    depth_max: int = sys.maxsize,
    name_chars_max: int = sys.maxsize,
) -> tuple[dict[str, Any], list[Any]]:
    """Return the fields of a record, and the items of its lists whose items all satisfy `is_row`.

    Nested fields are named `parent.child`, and the items of other lists `parent.0`. An object or list becomes a JSON
    string if its name has `depth_max` parts or `name_chars_max` characters.
    """
    flattener = _Flattener(is_row, name_chars_max)
    flattener.add_children(record, "", depth_max)
    return flattener.fields, flattener.rows


class _Flattener:
    """Collects the fields and rows of one record."""

    def __init__(self, is_row: Callable[[Any], bool] | None, name_chars_max: int) -> None:
        self._is_row = is_row
        self._name_chars_max = name_chars_max
        self.fields: dict[str, Any] = {}
        self.rows: list[Any] = []

    def add_children(self, parent: dict[str, Any] | list[Any], prefix: str, depth_max: int) -> None:
        for key, child in parent.items() if isinstance(parent, dict) else enumerate(parent):
            name = f"{prefix}{key}"
            is_list = isinstance(child, list)
            if not (is_list or isinstance(child, dict)):
                add_field(self.fields, name, child)
            elif is_list and child and self._is_row is not None and all(map(self._is_row, child)):
                self.rows += child
            elif depth_max <= 1 or len(name) >= self._name_chars_max or (is_list and len(child) > LIST_COLUMNS_MAX):
                add_field(self.fields, name, json.dumps(child, ensure_ascii=False))
            else:
                self.add_children(child, f"{name}.", depth_max - 1)
