"""Applies `--rename`, `--table`, `--file-tag` and `--type` to parsed line protocol."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace

import numpy as np

from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.line_survey import LineSurvey
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol.lines import LineKey, Lines, Rejections


class LineNames:
    """The names and types for an import's line protocol files. Attributes are keyed by the new measurement name."""

    def __init__(self, survey: LineSurvey, options: Options) -> None:
        names_in_files = {*survey.keys, *(key.name for keys in survey.keys.values() for key in keys)}
        if unknown := options.rename.keys() - names_in_files:
            raise DataFileError(f"--rename {min(unknown)}: the files have no measurement, tag or field of this name")
        if options.table is not None and len(survey.keys) > 1:
            raise DataFileError("the files have several measurements: omit --table to get one table for each")
        self._measurements: dict[str, str] = {}
        self._renamed: dict[str, dict[LineKey, str]] = {}
        self.tags: dict[str, set[str]] = defaultdict(set)
        self.doubles: dict[str, set[str]] = defaultdict(set)  # fields whose integers are stored as DOUBLE
        self.types: dict[str, dict[str, ClientType]] = defaultdict(dict)  # the first type of each field
        exact: set[tuple[str, str]] = set()
        for old, keys in survey.keys.items():
            fields = {key.name for key in keys if key.category is Category.FIELD}
            is_key = any(key.name == old for key in keys)
            new = self._measurements[old] = options.table or (old if is_key else options.rename.get(old, old))
            renamed = self._renamed[old] = {
                key: new and options.rename[key.name]
                for key in keys
                if not new
                or (key.name in options.rename and (key.category is Category.FIELD or key.name not in fields))
            }
            for key in keys:
                if not (name := renamed.get(key, key.name)):
                    continue
                if key.category is Category.TAG:
                    self.tags[new].add(name)
                    continue
                self.types[new].setdefault(name, key.type)
                is_requested = options.types.get(key.name, options.types.get("*")) is ClientType.DOUBLE
                if is_requested or key.type is ClientType.DOUBLE:
                    self.doubles[new].add(name)
                if not is_requested and (old, key.name) in survey.long_integers:
                    exact.add((new, name))
        for measurement, name in exact:
            self.doubles[measurement].discard(name)

    def written_keys(self, measurement: str, keys: Iterable[LineKey]) -> tuple[str, dict[LineKey, str]]:
        """Return the new name of a measurement, and that of each of its keys that is not excluded."""
        names = {key: self._renamed[measurement].get(key, key.name) for key in keys}
        return self._measurements[measurement], {key: name for key, name in names.items() if name}

    def apply(self, lines: Lines, rejections: Rejections) -> Lines:
        """Return the lines with their new names, without the excluded values and the lines that have no other field."""
        renamed, lines = (
            self._renamed[lines.measurement],
            replace(lines, measurement=self._measurements[lines.measurement]),
        )
        if not renamed:
            return lines
        keys = [key._replace(name=renamed.get(key, key.name)) for key in lines.keys]
        indexes = {key: index for index, key in enumerate(dict.fromkeys(key for key in keys if key.name))}
        columns = np.array([indexes.get(key, -1) for key in keys], np.int32).take(lines.columns)
        has_fields = np.bincount(lines.rows[(columns >= 0) & ~lines.is_tag()], minlength=len(lines.numbers)) > 0
        kept = (columns >= 0) & has_fields.take(lines.rows)
        lines.numbers, lines.times = lines.numbers[has_fields], lines.times[has_fields]
        lines.remainders, lines.accepted = lines.remainders[has_fields], lines.accepted[has_fields]
        lines.rows = (has_fields.cumsum(dtype=np.int32) - 1).take(lines.rows[kept])
        lines.keys, lines.columns, lines.values = list(indexes), columns[kept], lines.values[kept]
        names = {key[:2]: index for key, index in indexes.items()}  # regardless of the type
        cells = np.array([names[key[:2]] for key in indexes], np.int64).take(lines.columns)
        cells = np.sort(cells + (lines.rows.astype(np.int64) << 32))
        error = semantic_error("--rename gives two values of the line the same name")
        lines.reject(cells[1:][cells[1:] == cells[:-1]] >> 32, error, rejections)
        return lines


def add_tags(lines: Lines, tags: Mapping[str, str]) -> None:
    """Give every line these tags."""
    count = len(lines.numbers)
    for name, value in tags.items():
        encoded = value.encode(errors="replace")
        lines.rows = np.append(np.arange(count, dtype=np.int32), lines.rows)
        lines.columns = np.append(np.full(count, len(lines.keys), np.int32), lines.columns)
        lines.values = np.append(np.full(count, len(lines.data) << 32 | len(encoded)), lines.values)
        lines.keys, lines.data = [*lines.keys, LineKey(name, Category.TAG, ClientType.STRING)], lines.data + encoded
