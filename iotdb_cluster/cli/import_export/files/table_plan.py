"""Plans the roles, names and types of columns for an import into a table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from iotdb_cluster.cli.import_export.files.added_columns import exclusion_remedy
from iotdb_cluster.cli.import_export.files.clock_columns import TimeChoice
from iotdb_cluster.cli.import_export.files.codes import is_flags_name
from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    classify_columns,
    column_reference,
    resolve_column,
)
from iotdb_cluster.cli.import_export.files.headers import declared_categories, parse_header
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options, assignment
from iotdb_cluster.cli.import_export.files.plan import NUMBER_TYPES, TEXT_SUFFIX, FoundTag, ImportPlan, TargetTable
from iotdb_cluster.cli.import_export.files.rounding import is_identifier_name
from iotdb_cluster.cli.import_export.files.table_tags import detect_tags
from iotdb_cluster.cli.import_export.files.tags import TagColumns, is_value_name, tag_columns
from iotdb_cluster.cli.import_export.files.time_columns import find_time_columns
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema.inference import common_type, whole_number_type
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, TableColumn

type ColumnsByName = Mapping[str, TableColumn]  # by name; empty if the table does not exist


def time_name(columns: ColumnsByName) -> str:
    return next((name for name, column in columns.items() if column.category is Category.TIME), TIME_COLUMN)


def declared_time_name(layout: FileLayout, options: Options) -> str:
    """Return the name for the time column of a new table. That of a reference table keeps its own, such as `since`."""
    if options.reference and len(options.time) == 1:
        return (
            parse_header(layout.names[resolve_column(options.time[0], layout.names, "--time")]).text.lower()
            or TIME_COLUMN
        )
    headers = map(parse_header, layout.names)
    return next((header.text.lower() for header in headers if header.category is Category.TIME), TIME_COLUMN)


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

    Spellings that differ only in case share a column. `earlier` has the present name for each earlier name of the
    table's tags and attributes, and `spelled` the stored name for each spelling that got a suffix, such as `battery__2`
    for `Battery`.
    """

    def __init__(self, earlier: Mapping[str, str], spelled: Mapping[str, str]) -> None:
        self.earlier = earlier
        self.spelled = spelled
        self._columns: dict[tuple[str, int], str] = {}  # by name and occurrence within a file
        self._is_tag: dict[str, bool] = {}
        self.has_changed = False  # a later file has changed the columns of an earlier one
        self.found_tag: FoundTag | None = None  # see `tag_search`

    @property
    def is_empty(self) -> bool:
        return not self._columns

    def assign(self, names: Sequence[str], time: str) -> list[str]:
        """Return the columns for the headers of one file. `time` is the name of the table's time column."""
        counts, headers = Counter[str](), []
        for name in map(str.lower, names):
            counts[name] += 1
            headers.append((name, counts[name]))
        distinct = list(dict.fromkeys((*self._columns, *headers)))
        columns = dict(zip(distinct, numbered_names([name for name, _ in distinct], [time]), strict=True))
        self.has_changed |= not self._columns.items() <= columns.items()
        self._columns = columns
        return [columns[header] for header in headers]

    def present_name(self, name: str) -> str:
        return self.earlier.get(name, name)

    def share_tags(self, names: Mapping[int, str], tags: Collection[int]) -> list[int]:
        """Record the tags of one file. Return the indexes of its columns that are tags in any file."""
        for index, name in names.items():
            self.has_changed |= index in tags and self._is_tag.get(name) is False
            self._is_tag[name] = index in tags or self._is_tag.get(name, False)
        found = self.found_tag and self.found_tag.name
        return [index for index, name in names.items() if self._is_tag[name] or name == found]


def _check_case(layout: FileLayout, spellings: Mapping[int, str], renamed: Mapping[int, str]) -> None:
    """Raise `DataFileError` for headers that differ only in case: numbered, they would swap with their positions."""
    first_indexes: dict[str, int] = {}
    for index, name in spellings.items():
        first = index if renamed.get(index) else first_indexes.setdefault(name.lower(), index)
        if spellings[first] != name and not (first in renamed and index in renamed):
            kept = first if index in renamed else index
            new_name = name.lower() + "_2" * (kept == index)
            raise DataFileError(
                f"the headers {spellings[first]} and {name} differ only in case, which the names of a table's columns "
                f"ignore: give one a name, as with --rename {assignment(column_reference(layout, kept), new_name)}"
            )


def column_names(
    layout: FileLayout,
    renamed: Mapping[int, str],
    time: Sequence[int],
    existing: ColumnsByName,
    shared: ColumnNames,
    options: Options,
) -> dict[int, str]:
    """Return the table's column for each column of the file other than the time."""
    names = {index: name for index, name in enumerate(_header_names(layout, renamed)) if index not in time}
    # A name from --rename has priority. An excluded column keeps its number, so the other names do not shift.
    indexes = sorted(names, key=lambda index: not renamed.get(index))
    reserved = time_name(existing) if existing else declared_time_name(layout, options)
    spellings = {index: shared.spelled.get(names[index], names[index]) for index in indexes}
    _check_case(layout, spellings, renamed)
    assigned = shared.assign(list(spellings.values()), reserved)
    columns = {index: shared.present_name(name) for index, name in zip(indexes, assigned, strict=True)}
    stored = Counter(name for index, name in columns.items() if renamed.get(index) != "")
    for index, name in zip(indexes, assigned, strict=True):
        if name in shared.earlier and renamed.get(index) != "" and stored[columns[index]] > 1:
            raise DataFileError(
                f"the table's column {name} was renamed to {columns[index]}, so the file has it twice: "
                f"{exclusion_remedy(column_reference(layout, index))}"
            )
    return columns


def find_table_time_columns(
    layout: FileLayout, renamed: Mapping[int, str], existing: ColumnsByName, options: Options
) -> TimeChoice:
    """Return the time columns: the detected ones, unless the existing table contradicts them."""
    names, time = [name.lower() for name in _header_names(layout, renamed)], time_name(existing)
    if options.time or not existing or time not in names:
        return find_time_columns(layout, classify_columns(layout), options)
    index = names.index(time)
    try:
        detected = find_time_columns(layout, classify_columns(layout), options)
    except DataFileError:
        return TimeChoice((index,))
    if any(names[other] in existing for other in detected.indexes if names[other] != time):
        return TimeChoice((index,))
    is_unusable = time == TIME_COLUMN and classify_columns(layout)[index] not in (CellShape.NUMBER, CellShape.DATETIME)
    return detected if index in detected.indexes or is_unusable or f"{time}_2" in existing else TimeChoice((index,))


def table_tag_columns(
    table: InputTable,
    names: Mapping[int, str],
    existing: ColumnsByName,
    options: Options,
    shared: ColumnNames,
    typed: Collection[int],
) -> TagColumns:
    """Choose the tags among `names`: by the options, the format and the table. Only a new table's tags are guessed.

    The columns in `typed` have a type from an option, so they are meant as fields.
    """
    tags = tag_columns(table, list(names), replace(options, wide=True))
    # If the table or an option names these columns, InfluxDB's CSV is stored as it is, with one value per row.
    if table.tags and {"_value", "_field"}.isdisjoint((*existing, *options.device_columns, *options.rename)):
        unassigned = [index for index, name in names.items() if name not in existing or index in tags.indexes]
        tags = tag_columns(table, unassigned, options)
    chosen = {index for index, category in declared_categories(table.layout.names).items() if category is Category.TAG}
    if not existing:
        chosen |= detect_tags(table, list(names), options)
    others = {index: name for index, name in names.items() if index not in tags.indexes}
    new_tags = shared.share_tags(
        {index: name for index, name in others.items() if name not in existing}, chosen.difference(typed)
    )
    existing_tags = [
        index for index, name in others.items() if name in existing and existing[name].category is Category.TAG
    ]
    return replace(tags, devices=(*tags.devices, *existing_tags, *new_tags))


def is_split_column(name: str, existing: ColumnsByName) -> bool:
    """Return whether an earlier import has divided a column's values into numbers and words."""
    return name + TEXT_SUFFIX in existing and name in existing and existing[name].type in NUMBER_TYPES


def _with_tables(plans: Sequence[ImportPlan]) -> list[tuple[ImportPlan, TargetTable]]:
    return [(plan, plan.target_table) for plan in plans if plan.target_table is not None]


def _field_types(plan: ImportPlan) -> Iterator[tuple[str, ClientType, bool]]:
    """Yield the fields that a file writes, the types of their values, and whether integers may be stored as DOUBLE."""
    rounded = {plan.column_name(key, index) for key, summary in plan.keys.items() for index in summary.rounded}
    split = () if plan.target_table is None else plan.target_table.split_columns
    for key in {(plan.layout_key(key), summary.data_types): key for key, summary in plan.keys.items()}.values():
        for index, target in enumerate(plan.targets):
            is_per_key = plan.tags.quantity is not None or target.measurement in split
            data_type = plan.data_type(key, index) if is_per_key else target.data_type
            if data_type is not None and (name := plan.column_name(key, index)):
                yield name, data_type, target.may_widen and name not in rounded


def _split_columns(plans: Sequence[ImportPlan], existing: ColumnsByName) -> frozenset[str]:
    """Return the generic value columns in which some devices have numbers and others words."""
    names = {target.measurement for plan in plans for target in plan.targets}
    are_numbers: dict[str, set[bool]] = {}
    for plan in plans:
        for index, target in enumerate(plan.targets) if plan.tags.devices and plan.tags.quantity is None else ():
            if is_value_name(target.header, state=True) and target.measurement + TEXT_SUFFIX not in names:
                data_types = {plan.data_type(key, index) for key in plan.keys} - {None}
                are_numbers.setdefault(target.measurement, set()).update(kind in NUMBER_TYPES for kind in data_types)
    return frozenset(
        name for name, kinds in are_numbers.items() if (is_split_column(name, existing) if existing else len(kinds) > 1)
    )


def _value_columns(plans: Sequence[ImportPlan], split: Collection[str]) -> Iterator[TableColumn]:
    """Yield the fields and attributes that the files write, as a new table would define them."""
    types: dict[str, set[ClientType]] = {}
    exact, attributes = set(), set()
    for plan in plans:
        for name, data_type, may_widen in _field_types(plan):
            types.setdefault(name, set()).add(data_type)
            if not may_widen:
                exact.add(name)
    for plan in plans:
        for target in plan.targets if plan.tags.quantity is None else ():
            if (
                parse_header(target.header).category is Category.ATTRIBUTE
                and target.data_type is ClientType.STRING
                and not plan.time_reader.options.reference
            ):
                attributes.add(target.measurement)
            if plan.schema_types and target.measurement not in types:
                types[target.measurement] = {plan.schema_types[target.column_index]}
                exact.add(target.measurement)
    types |= {name + TEXT_SUFFIX: {ClientType.TEXT} for name in sorted(split)}
    for name, data_types in types.items():
        data_type = common_type(data_types)
        if data_type in (ClientType.INT32, ClientType.INT64) and name not in exact:
            # Whole numbers so far say nothing about the next file, or about the collector that continues the history.
            data_type = whole_number_type(is_identifier=is_identifier_name(name) or is_flags_name(name))
        yield (
            TableColumn(name, ClientType.STRING, Category.ATTRIBUTE)
            if name in attributes
            else TableColumn(name, data_type, Category.FIELD)
        )


def explicit_definition(plan: ImportPlan) -> list[TableColumn]:
    """Return the columns of a new table in order, if its first rows would create it differently; otherwise none."""
    is_special = plan.time_reader.options.reference or declared_categories(plan.layout.names)
    if plan.target_table is None or not (plan.target_table.split_columns or is_special):
        return []
    positions = {target.measurement: target.column_index for target in plan.targets}
    positions |= zip(plan.target_table.tags, plan.tags.devices, strict=True)
    is_declared = Category.TIME in declared_categories(plan.layout.names).values()
    positions[time_name(plan.target_table.columns)] = plan.time_reader.columns.indexes[0] if is_declared else -1
    return sorted(plan.target_table.columns.values(), key=lambda column: positions.get(column.name, plan.layout.width))


def reconcile_table_plans(
    plans: Sequence[ImportPlan],
    existing: ColumnsByName,
    found_tag: FoundTag | None = None,
    earlier: Mapping[str, str] | None = None,
) -> list[ImportPlan]:
    """Return the plans with one definition of the table, in which a new column fits the values of all files."""
    time = declared_time_name(plans[0].layout, plans[0].time_reader.options)
    columns = dict(existing) or {time: TableColumn(time, ClientType.TIMESTAMP, Category.TIME)}
    for plan, target_table in _with_tables(plans):
        for name in (*target_table.name_tags, *target_table.tags):
            category = columns.setdefault(name, TableColumn(name, ClientType.STRING, Category.TAG)).category
            if category is not Category.TAG:
                raise DataFileError(
                    f"{name} cannot be a tag: it is a {category.name} column of the table, so import into a new one"
                )
        if clashes := target_table.name_tags.keys() & target_table.tags:
            raise DataFileError(f"{plan.source.title} has its own column {min(clashes)}: give the tag another name")
    reserved = [name for name, column in columns.items() if column.category in (Category.TAG, Category.TIME)]
    narrow = [plan for plan in plans if plan.tags.quantity is not None]
    quantities = sorted({key[len(plan.tags.devices)] for plan in narrow for key in plan.keys} - {""}, reverse=True)
    earlier = earlier or {}
    numbered = numbered_names(quantities, [*reserved, *(old for old, new in earlier.items() if new in reserved)])
    nodes = {quantity: earlier.get(name, name) for quantity, name in zip(quantities, numbered, strict=True)}
    split = _split_columns(plans, existing)
    plans = [
        replace(plan, nodes=nodes, target_table=table._replace(split_columns=split, found_tag=found_tag))
        for plan, table in _with_tables(plans)
    ]
    for plan in plans:
        for target in plan.targets if plan.tags.quantity is None else ():
            if target.measurement in reserved:
                raise DataFileError(f"{plan.source.title}: column {target.header} has the name of a tag: use --rename")
    for column in _value_columns(plans, split):
        columns.setdefault(column.name, column)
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
