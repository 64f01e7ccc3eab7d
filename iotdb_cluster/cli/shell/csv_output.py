"""Writes result pages as CSV that `iotdb import` reads back as the same values.

Fields are quoted only if necessary, because scripts often split the output at commas.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from iotdb_cluster.cli.client.connection import PageColumn
from iotdb_cluster.common.value_types import ClientType

_SPECIAL = re.compile(r'[,"\r\n]')
_PADDED = re.compile(r"\A[\s\x00-\x1f#]|\s\Z")
_OTHER_TYPE = re.compile(r"[+\-−(.]*\d|(?i:true|false|[+-]?(?:inf|infinity|nan|∞))\Z")
_LAST_QUERY = ["time", "timeseries", "value", "datatype"]


def csv_lines(
    columns: Sequence[PageColumn], cells: Sequence[Sequence[str | None]], *, header: bool, quote_empty: bool
) -> list[str]:
    """Return the lines of a page. `cells` has the formatted values of each column.

    Without `quote_empty`, an empty string looks like null, as scripts for the 0.12 shell expect.
    """
    names = [column.name for column in columns]
    is_tree = any(column.is_time for column in columns)
    is_table = not is_tree and any(column.client_type is ClientType.TIMESTAMP for column in columns)
    # A LAST query returns values of all types as strings, and names the type in another column.
    has_type_column = [name.lower() for name in names] == _LAST_QUERY
    fields = []
    for column, values in zip(columns, cells, strict=True):
        if (is_tree or is_table) and column.client_type in (ClientType.TEXT, ClientType.STRING):
            strings = values if quote_empty else [value or None for value in values]
            fields.append(_string_fields(strings, has_type_column=has_type_column))
        else:
            fields.append([_field(value or "", quote=is_table and value == "NaN") for value in values])
    records = [",".join(map(_field, names))] if header else []
    for first, *rest in zip(*fields, strict=True):
        if is_tree and not first.startswith('"') and "\\," in ",".join(rest):
            first = f'"{first}"'  # marks the row as standard CSV, without Apache IoTDB's escapes
        records.append(",".join([first, *rest]) or '""')
    return [line for record in records for line in record.split("\n")]


def _field(text: str, *, quote: bool = False) -> str:
    return '"' + text.replace('"', '""') + '"' if quote or _SPECIAL.search(text) else text


def _string_fields(strings: Sequence[str | None], *, has_type_column: bool) -> list[str]:
    """Quote the strings that import would trim, or read as null or as another type."""
    # These modules are slow to load, and most results do not need them.
    import pyarrow as pa

    from iotdb_cluster.cli.import_export.files.formulas import escape_formulas
    from iotdb_cluster.cli.import_export.files.values import NO_NUMBER, NO_VALUE

    null_words = {*NO_VALUE, *NO_NUMBER}
    # Import removes one apostrophe from a string that looks like an escaped formula.
    prefixed = [text for text in strings if text and text.startswith("'")]
    escaped = dict(zip(prefixed, escape_formulas(pa.array(prefixed))[0].to_pylist(), strict=True)) if prefixed else {}

    def needs_quotes(text: str) -> bool:
        return bool(text in null_words or _PADDED.search(text) or (not has_type_column and _OTHER_TYPE.match(text)))

    return ["" if text is None else _field(escaped.get(text, text), quote=needs_quotes(text)) for text in strings]
