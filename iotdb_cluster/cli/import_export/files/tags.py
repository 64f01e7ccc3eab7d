"""Detects tag columns, which identify the device and the measured quantity of each row of a narrow table."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.column_roles import is_export_header, resolve_column
from iotdb_cluster.cli.import_export.files.decisions import is_majority
from iotdb_cluster.cli.import_export.files.formulas import unescape_formulas
from iotdb_cluster.cli.import_export.files.headers import (
    declared_categories,
    is_device_header,
    normalize_header,
    parse_header,
)
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings, quoted_mask
from iotdb_cluster.cli.import_export.files.values import trim_cells
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category

type TagKey = tuple[str, ...]  # the cells of the tag columns in one row

_DEVICE = re.compile(r"(?:entity|sensor|device|meter|machine|asset)_?(?:id|name)|entity|sensor")
_QUANTITY = re.compile(
    r"(?:tag|metric|measurement|measure|quantity|variable|parameter|signal|channel|point|series|timeseries|field|item"
    r"|register|topic|datapoint|statistic|messgröße)_?(?:id|name|path)?|_field|name|key"
)
_NUMBERED = re.compile(r"(?:.*_|tag|sensor|device|point|meter)?id|tag|channel|register")  # tags that may be integers
_VALUE = re.compile(r"_?value|val|reading|wert|messwert|valeur|valor|valore|(?:tag|sensor|measure|numeric)_?value")
_STATE = "state"  # the value column of Home Assistant, and an ordinary name elsewhere
_TYPE = re.compile(r"_?type|data_?type|value_?type")
# These describe a value; they do not identify its series.
_ATTRIBUTE = re.compile(
    r".*(?:unit|uom|einheit|status|state|quality|flag|comment|note|remark|description|message|alarm|error|code)s?"
    r"|(?:.*_)?mode|severity|q[cf]?|attributes\..*|last_(?:changed|updated|reported)"
)


@dataclass(frozen=True, slots=True)
class TagColumns:
    """The indexes of a file's tag columns.

    Each of `devices` is one level of the path. `quantity` names a row's measurement, and `type` its data type.
    """

    devices: tuple[int, ...] = ()
    quantity: int | None = None
    type: int | None = None

    @property
    def indexes(self) -> tuple[int, ...]:
        return tuple(index for index in (*self.devices, self.quantity, self.type) if index is not None)

    def names_in(self, key: TagKey) -> TagKey:
        """Return the tag values of a row that become path nodes: all except the one that gives the data type."""
        return key if self.type is None else key[:-1]


class RowsByTags(NamedTuple):
    """Rows grouped by their tags: row i has the key `keys[codes[i]]`. Without tag columns, the only key is ()."""

    keys: list[TagKey]
    codes: Int64Array


def _normalized_name(header: str) -> str:
    return normalize_header(parse_header(header).text)


def is_tag_name(header: str) -> bool:
    word = _normalized_name(header).rpartition(".")[2]
    return bool(_DEVICE.fullmatch(word) or _QUANTITY.fullmatch(word)) or word == "id"


def is_value_name(header: str, *, state: bool = False) -> bool:
    """Return whether a header is a generic name such as `value`. If `state` is set, `state` counts as one too."""
    return _VALUE.fullmatch(_normalized_name(header)) is not None or (state and _normalized_name(header) == _STATE)


def tag_columns(table: InputTable, unassigned: Sequence[int], options: Options) -> TagColumns:
    """Choose the tag columns among the `unassigned` ones: by the options, by the format, or by the headers."""
    names = table.layout.names
    devices = [resolve_column(text, names, options.tag_option) for text in options.device_columns]
    quantity = None
    if options.measurement_column is not None:
        quantity = resolve_column(options.measurement_column, names, "--measurement-column")
    explicit = [*devices, *([] if quantity is None else [quantity])]
    if len(set(explicit)) < len(explicit) or not set(explicit) <= set(unassigned):
        raise DataFileError(
            "a column can have only one role: check --time, --device-column, --measurement-column, --rename"
        )
    overridden = [resolve_column(text, names, "--type") for text in options.types if text != "*"]
    overridden += [resolve_column(text, names, "--rename") for text in options.rename]
    words = {
        index: _normalized_name(names[index])
        for index in unassigned
        if index not in explicit and index not in overridden
    }
    if options.wide:
        return TagColumns(tuple(devices), quantity)
    if table.tags:
        devices += [index for name in table.tags if (index := names.index(name)) in words]
    elif categories := declared_categories(names):
        declared = [index for index in words if categories.get(index) is Category.TAG]
        return TagColumns(tuple(devices or declared), quantity)
    elif not devices:
        devices = [index for index in words if is_device_header(names[index])][:1]
    values = [index for index in unassigned if is_value_name(names[index], state=True)]
    if not values or is_export_header(names):
        return TagColumns(tuple(devices), quantity)
    if not devices:
        devices = [index for index, word in words.items() if _DEVICE.fullmatch(word) and _holds_tags(table, index)][:1]
        if devices and not any(is_value_name(names[index]) for index in values) and words[devices[0]] != "entity_id":
            devices = []
    if quantity is None and any(is_value_name(names[index]) for index in values):
        candidates = [index for index, word in words.items() if _QUANTITY.fullmatch(word) and index not in devices]
        candidates = [index for index in candidates if _holds_tags(table, index, numbers=False)]
        quantity = min(candidates, key=lambda index: words[index] in ("name", "key"), default=None)
    type_column = next(
        (index for index, word in words.items() if _TYPE.fullmatch(word) and _holds_types(table, index)), None
    )
    return TagColumns(tuple(devices), quantity, type_column if devices or quantity is not None else None)


def _sample(table: InputTable, index: int) -> set[str]:
    return {row[index].strip() for row in table.layout.sample if index < len(row)} - {""}


def _holds_tags(table: InputTable, index: int, *, numbers: bool = True) -> bool:
    """Return whether a column's sample looks like tags. A column named `quantity` can also hold measured values."""
    is_id = _NUMBERED.fullmatch(_normalized_name(table.layout.names[index])) is not None
    number = r"[+-]?\d*[.,]\d+" if is_id or numbers else r"[+-]?[\d.,]+"
    cells = _sample(table, index)
    return is_majority(re.fullmatch(number, cell) is None for cell in cells)


def _holds_types(table: InputTable, index: int) -> bool:
    rows = table.layout.sample
    return is_majority(index < len(row) and row[index].strip() in ClientType.__members__ for row in rows)


def suspected_tags(table: InputTable, values: Sequence[int], tags: TagColumns, options: Options) -> dict[int, str]:
    """Return the value columns that may be tags, each with the option that would make it one.

    If such a column varies within a series, importing it as a value would probably mix different series.
    """
    names = table.layout.names
    if options.wide or is_export_header(names) or table.tags:
        return {}
    has_generic_value = any(is_value_name(names[index]) for index in values)
    suspects = {}
    for index in values if len(values) > 1 else ():
        word = _normalized_name(names[index])
        if parse_header(names[index]).declared is not None or is_value_name(word) or _ATTRIBUTE.fullmatch(word):
            continue
        cells = [row[index].strip() for row in table.layout.sample if index < len(row)]
        is_words = not any(re.fullmatch(r"[+\-−]?[\d.,:TZ +/-]+|(?i:true|false)", cell) for cell in set(cells))
        is_identifier = bool(_DEVICE.fullmatch(word) or re.fullmatch(r"tag_?(?:name|id)?|metric", word))
        # Weaker names count in a table with one other column, unless they only number the rows.
        is_identifier = is_identifier or (len(values) == 2 and is_tag_name(word) and len(set(cells)) < len(cells))
        if (is_identifier and _holds_tags(table, index, numbers=False)) or (has_generic_value and is_words):
            names_quantity = has_generic_value and tags.quantity is None and not _DEVICE.fullmatch(word)
            suspects[index] = "--measurement-column" if names_quantity else options.tag_option
    return suspects


def tag_strings(column: Any, *, formulas: bool = False) -> Any:
    """Return the cells of a tag column, "" for none. Words such as NA are tags like any other."""
    in_quotes = quoted_mask(column) if pa.types.is_string(column.type) else None
    strings = (
        trim_cells(column) if in_quotes is None else pc.if_else(in_quotes, plain_strings(column), trim_cells(column))
    )
    return pc.fill_null(unescape_formulas(strings) if formulas else strings, "")


def group_rows(cells: PartCells, indexes: Sequence[int], *, formulas: bool = False) -> RowsByTags:
    """Group the rows by their cells in these columns."""
    keys: list[TagKey] = [()]
    codes = np.zeros(len(cells.columns[0]), np.int64)
    for index in indexes:
        encoded = cells.encoded.get(index)
        raw = pc.dictionary_encode(cells.columns[index] if encoded is None else encoded.indices, null_encoding="encode")
        distinct = raw.dictionary if encoded is None else encoded.dictionary.take(raw.dictionary)
        cleaned = pc.dictionary_encode(tag_strings(distinct, formulas=formulas))
        tags = cleaned.dictionary.to_pylist()
        tag_codes = np.asarray(cleaned.indices, np.int64).take(np.asarray(raw.indices))
        if len(keys) == 1:
            keys, codes = [(*keys[0], tag) for tag in tags], tag_codes
            continue
        pairs = pc.dictionary_encode(pa.array(codes * len(tags) + tag_codes))
        keys = [(*keys[pair // len(tags)], tags[pair % len(tags)]) for pair in pairs.dictionary.to_pylist()]
        codes = np.asarray(pairs.indices, np.int64)
    return RowsByTags(keys, codes)
