"""Finds, from the data alone, the text column that a new table needs as a tag to keep rows of equal time apart.

A column qualifies only if, as a field, it would have two values for one device and time. Import refuses such a file, so
the search changes the result of no other import. Rows are compared by counting their distinct hashes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import value_indexes
from iotdb_cluster.cli.import_export.files.column_roles import resolve_column
from iotdb_cluster.cli.import_export.files.convert import convert_part
from iotdb_cluster.cli.import_export.files.hashes import (
    RepeatedHashes,
    device_hashes,
    mix_hashes,
    name_hash,
    value_hashes,
)
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.plan import ColumnTarget, FoundTag, ImportPlan, no_existing_series
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter
from iotdb_cluster.cli.import_export.files.prefetch import prefetch_map
from iotdb_cluster.cli.import_export.files.survey import KEYS_MAX
from iotdb_cluster.cli.import_export.files.table_tags import may_search_tag
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, Column, TextColumn
from iotdb_cluster.common.value_types import ClientType

TEXT_COLUMNS_MAX = 32  # a table with more is not searched
TAG_BYTES_MAX = 256  # longer text is a message
RUN_HASHES = 500_000  # kept in memory for each count


class TagSearch(NamedTuple):
    """The result of a search. `separating` has all text columns that tell the rows apart, even unsuitable ones."""

    tag: FoundTag | None
    separating: Sequence[str]
    has_equal_times: bool


class _TextColumnCounts:
    """The hashes that decide about one text column. A row's key is the hash of its device and time."""

    def __init__(self, stack: ExitStack) -> None:
        self._keys, self._null_keys, self._pairs, self._values = (_new_hashes(stack) for _ in range(4))
        self._cells = 0
        self._longest = 0

    def add(self, keys: Array, column: Column | None, values: Array | None) -> None:
        """Add rows with their cells and the hashes of those, or with None if their file lacks the column."""
        if column is None or values is None:
            self._null_keys.add(keys)
            return
        valid = column.mask()
        self._null_keys.add(keys[~valid])
        self._keys.add(keys[valid])
        self._pairs.add((keys + values)[valid])
        self._values.add(np.unique(values[valid]))
        self._cells += column.value_count
        if isinstance(column.values, TextColumn):
            self._longest = max(self._longest, int(column.values.lengths.max(initial=0)))

    def separates(self, distinct_rows: int) -> bool:
        """Return whether rows with the same key and cell are always equal."""
        return self._pairs.count_distinct() + self._null_keys.count_distinct() == distinct_rows

    def is_tag_like(self) -> bool:
        """Return whether the values are short and recur."""
        return self._longest <= TAG_BYTES_MAX and self._values.count_distinct() <= min(self._cells // 2, KEYS_MAX)

    def overwrites_itself(self) -> bool:
        return self._pairs.count_distinct() > self._keys.count_distinct()


def _new_hashes(stack: ExitStack) -> RepeatedHashes:
    return stack.enter_context(closing(RepeatedHashes(RUN_HASHES)))


def _text_fields(plans: Sequence[ImportPlan], options: Options) -> list[str]:
    """Return the text fields of the new table that neither an option nor a format has declared as fields."""
    names, excluded = set(), set()
    for plan in plans:
        if plan.target_table is None or plan.tags.quantity is not None or not may_search_tag(plan.table, options):
            return []
        typed = {resolve_column(header, plan.layout.names, "--type") for header in options.types if header != "*"}
        for target in plan.targets:
            column = plan.target_table.columns.get(target.measurement)
            if column is not None and (column.type in (ClientType.TEXT, ClientType.STRING) or _has_times(target)):
                names.add(column.name)
            if target.column_index in typed or len(plan.targets) == 1:
                excluded.add(target.measurement)
    return sorted(names - excluded)


def _has_times(target: ColumnTarget) -> bool:
    """Return whether a column may be a tag such as the issue time of a forecast."""
    return target.data_type is ClientType.TIMESTAMP and parse_header(target.header).category is None


def _tablets(plan: ImportPlan, screen: ImportReporter) -> Iterable[Tablet]:
    with screen.track_progress(plan.source, "looking for a tag") as progress:
        for _, batch in prefetch_map(plan.parts(progress), lambda part: convert_part(plan, part, no_existing_series)):
            yield from batch.tablets


def search_tag(plans: Sequence[ImportPlan], options: Options, screen: ImportReporter) -> TagSearch | None:
    """Read the files of a new table, and look for its missing tag. Return None at once if it can have none."""
    names = _text_fields(plans, options)
    if not 0 < len(names) <= TEXT_COLUMNS_MAX:
        return None
    with ExitStack() as stack:
        all_keys, all_rows = _new_hashes(stack), _new_hashes(stack)
        counts = {name: _TextColumnCounts(stack) for name in names}
        rows = 0
        for tablet in (tablet for plan in plans for tablet in _tablets(plan, screen)):
            keys = mix_hashes(mix_hashes(tablet.times.astype(np.uint64)) + device_hashes(tablet))
            columns = {tablet.shape.measurements[index]: tablet.columns[index] for index in value_indexes(tablet)}
            values = {name: mix_hashes(value_hashes(column) + name_hash(name)) for name, column in columns.items()}
            rows += len(keys)
            all_keys.add(keys)
            all_rows.add(sum((values[name] * column.mask() for name, column in columns.items()), keys))
            for name in names:
                counts[name].add(keys, columns.get(name), values.get(name))
        if not (repeats := rows - all_keys.count_distinct()):
            return TagSearch(None, (), has_equal_times=False)
        distinct_rows = all_rows.count_distinct()
        separating = [name for name in names if counts[name].separates(distinct_rows)]
        suitable = [name for name in separating if counts[name].is_tag_like()]
        is_found = len(suitable) == 1 and counts[suitable[0]].overwrites_itself()
        tag = FoundTag(suitable[0], repeats, rows) if is_found else None
        return TagSearch(tag, separating, has_equal_times=True)
