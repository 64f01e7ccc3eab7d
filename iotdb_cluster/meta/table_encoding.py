"""Shortens the encoded fields of a `Table`, so that nodes of different releases produce the same bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from iotdb_cluster.tables.catalog import Table

FIELDS_OF_LEVEL_7 = Table.__struct_fields__.index("query")
FIELDS_OF_LEVEL_11 = Table.__struct_fields__.index("kind")
_DEFAULTS = msgspec.to_builtins(Table("", "", ()))


def without_unset_fields(table_fields: Sequence[Any], known: int = FIELDS_OF_LEVEL_7) -> list[Any]:
    """Return the encoded fields of a table, without the last ones that are unset and not among the `known` first."""
    fields = list(table_fields)
    while len(fields) > known and (fields[-1] or None) == (_DEFAULTS[len(fields) - 1] or None):
        fields.pop()
    return fields
