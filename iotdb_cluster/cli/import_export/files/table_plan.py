"""Plans the roles, names and types of columns for an import into a table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TypeAlias

from iotdb_cluster.cli.import_export.files.column_roles import CellShape, classify_columns, find_time_columns
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.plan import ImportPlan, TargetTable
from iotdb_cluster.cli.import_export.files.tags import TagColumns, tag_columns
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema.inference import common_type
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, TableColumn

ColumnsByName: TypeAlias = Mapping[str, TableColumn]  # by name; empty if the table does not exist


def time_name(columns: ColumnsByName) -> str:
    return next((name for name, column in columns.items() if column.category is Category.TIME), TIME_COLUMN)


def numbered_names(names: Sequence[str], reserved: Sequence[str]) -> list[str]:
    """Return the names in lower case. Repeated and reserved ones get _2, _3 and so on; no other name changes."""
    lowered = [name.lower() for name in names]
    originals, used, numbered = set(lowered), set(reserved), []
    for name in lowered:
        candidate, count = name, 1
        while candidate in used or (count > 1 and candidate in originals):
            count += 1
            candidate = f"{name}_{count}"
        used.add(candidate)
        numbered.append(candidate)
    return numbered


def _header_names(layout: FileLayout, renamed: Mapping[int, str]) -> list[str]:
    return [
        renamed.get(index, "").lower() or parse_header(header).text or f"column_{index + 1}"
        for index, header in enumerate(layout.names)
    ]


class ColumnNames:
    """Assigns table columns to headers, so that a header gets the same column in all files of an import.

    Spellings that differ only in case share a column, unless some file contains more than one of them.
    """

    def __init__(self) -> None:
        self._columns: dict[tuple[str, int], str] = {}  # by spelling and occurrence within a file
        self._case_sensitive: set[str] = set()
        self.has_changed = False  # a later file has changed the columns of an earlier one

    def assign(self, names: Sequence[str], time: str) -> list[str]:
        """Return the columns for the headers of one file. `time` is the name of the table's time column."""
        counts, headers = Counter[str](), []
        for name in names:
            counts[name] += 1
            headers.append((name, counts[name]))
        self._case_sensitive |= {name for name, count in Counter(map(str.lower, counts)).items() if count > 1}
        keys = {
            (name, count): (name if name.lower() in self._case_sensitive else name.lower(), count)
            for name, count in (*self._columns, *headers)
        }
        distinct = list(dict.fromkeys(keys.values()))
        numbered = dict(zip(distinct, numbered_names([name for name, _ in distinct], [time]), strict=True))
        columns = {header: numbered[key] for header, key in keys.items()}
        self.has_changed |= not self._columns.items() <= columns.items()
        self._columns = columns
        return [columns[header] for header in headers]


def column_names(
    layout: FileLayout, renamed: Mapping[int, str], time: Sequence[int], existing: ColumnsByName, shared: ColumnNames
) -> dict[int, str]:
    """Return the table's column for each column of the file other than the time."""
    names = {index: name for index, name in enumerate(_header_names(layout, renamed)) if index not in time}
    # A name from --rename has priority. An excluded column keeps its number, so the other names do not shift.
    indexes = sorted(names, key=lambda index: not renamed.get(index))
    return dict(zip(indexes, shared.assign([names[index] for index in indexes], time_name(existing)), strict=True))


def find_table_time_columns(
    layout: FileLayout, renamed: Mapping[int, str], existing: ColumnsByName, options: Options
) -> tuple[int, ...]:
    """Return the indexes of the time columns: the detected ones, unless the existing table contradicts them."""
    names, time = [name.lower() for name in _header_names(layout, renamed)], time_name(existing)
    if options.time or not existing or time not in names:
        return find_time_columns(layout, classify_columns(layout), options)
    index = names.index(time)
    try:
        detected = find_time_columns(layout, classify_columns(layout), options)
    except DataFileError:
        return (index,)
    if any(names[other] in existing for other in detected if names[other] != time):
        return (index,)
    is_unusable = time == TIME_COLUMN and classify_columns(layout)[index] not in (CellShape.NUMBER, CellShape.DATETIME)
    return detected if index in detected or is_unusable or f"{time}_2" in existing else (index,)


def table_tag_columns(
    table: InputTable, names: Mapping[int, str], existing: ColumnsByName, options: Options
) -> TagColumns:
    """Choose the tags among `names`: by the options, the format and the table. Headers are not used for guessing."""
    tags = tag_columns(table, list(names), replace(options, wide=True))
    # If the table or an option names these columns, InfluxDB's CSV is stored as it is, with one value per row.
    if table.tags and {"_value", "_field"}.isdisjoint((*existing, *options.device_columns, *options.rename)):
        unassigned = [index for index, name in names.items() if name not in existing or index in tags.indexes]
        tags = tag_columns(table, unassigned, options)
    existing_tags = [
        index for index, name in names.items() if name in existing and existing[name].category is Category.TAG
    ]
    return replace(tags, devices=(*tags.devices, *(index for index in existing_tags if index not in tags.indexes)))


def _with_tables(plans: Sequence[ImportPlan]) -> list[tuple[ImportPlan, TargetTable]]:
    return [(plan, plan.target_table) for plan in plans if plan.target_table is not None]


def _field_types(plan: ImportPlan) -> Iterator[tuple[str, ClientType]]:
    if plan.tags.quantity is None:
        yield from ((target.measurement, target.data_type) for target in plan.targets if target.data_type is not None)
        return
    for key, summary in plan.keys.items():
        for index, target in enumerate(plan.targets):
            data_type = target.data_type if summary.data_types is None else summary.data_types[index]
            if data_type is not None and (name := plan.column_name(key, target)):
                yield name, data_type


def reconcile_table_plans(plans: Sequence[ImportPlan], existing: ColumnsByName) -> list[ImportPlan]:
    """Return the plans with one definition of the table, in which a new column fits the values of all files."""
    columns = dict(existing) or {TIME_COLUMN: TableColumn(TIME_COLUMN, ClientType.TIMESTAMP, Category.TIME)}
    for plan, target_table in _with_tables(plans):
        for name in (*target_table.name_tags, *target_table.tags):
            category = columns.setdefault(name, TableColumn(name, ClientType.STRING, Category.TAG)).category
            if category is not Category.TAG:
                raise DataFileError(f"{name} cannot be a tag: it is a {category.name} column of the table")
        if clashes := target_table.name_tags.keys() & target_table.tags:
            raise DataFileError(f"{plan.source.title} has its own column {min(clashes)}: give the tag another name")
    reserved = [name for name, column in columns.items() if column.category in (Category.TAG, Category.TIME)]
    narrow = [plan for plan in plans if plan.tags.quantity is not None]
    quantities = sorted({key[len(plan.tags.devices)] for plan in narrow for key in plan.keys} - {""}, reverse=True)
    nodes = dict(zip(quantities, numbered_names(quantities, reserved), strict=True))
    plans = [replace(plan, nodes=nodes) for plan in plans]
    types: dict[str, set[ClientType]] = {}
    for plan in plans:
        for name, data_type in _field_types(plan):
            types.setdefault(name, set()).add(data_type)
    for plan in plans:
        for target in plan.targets if plan.tags.quantity is None else ():
            if target.measurement in reserved:
                raise DataFileError(f"{plan.source.title}: column {target.header} has the name of a tag: use --rename")
            if plan.schema_types:
                types.setdefault(target.measurement, {plan.schema_types[target.column_index]})
    for name, data_types in types.items():
        columns.setdefault(name, TableColumn(name, common_type(data_types), Category.FIELD))
    return [
        replace(plan, target_table=target_table._replace(columns=columns)) for plan, target_table in _with_tables(plans)
    ]


def overlapping_in_table(plans: Sequence[ImportPlan]) -> set[int]:
    """Return the indexes of the plans whose values might overwrite each other, judging by their time ranges."""
    suspects = {number for number, plan in enumerate(plans) if not plan.has_unique_times}
    if len(plans) == 1 and plans[0].tags.quantity is None:
        return suspects
    by_quantity = all(plan.tags.quantity is not None and len(plan.targets) == 1 for plan in plans)
    spans = []
    for number, (plan, target_table) in enumerate(_with_tables(plans)):
        names = (*target_table.tags, "") if by_quantity else target_table.tags
        for key, summary in plan.keys.items():
            tags = (*target_table.name_tags.items(), *zip(names, key, strict=False))
            spans.append((hash(frozenset(tag for tag in tags if tag[1])), summary.min_time, summary.max_time, number))
    latest = None  # the device, its highest time so far, and the plan with that time
    for device, low, high, number in sorted(spans):
        if latest is not None and latest[0] == device and latest[1] >= low:
            suspects |= {number, latest[2]}
        latest = max(latest or (device, high, number), (device, high, number))
    return suspects
