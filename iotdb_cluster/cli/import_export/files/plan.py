"""The plan of an import: how a file is read, and which series or column each of its cells goes to."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, assignment
from iotdb_cluster.cli.import_export.files.parsed_parts import ParsedParts
from iotdb_cluster.cli.import_export.files.paths import exact_node, is_series_path, tag_nodes, try_parse_path
from iotdb_cluster.cli.import_export.files.repeated_hour import RepeatedHourPositions
from iotdb_cluster.cli.import_export.files.sources import InputSource
from iotdb_cluster.cli.import_export.files.tags import TagColumns, TagKey
from iotdb_cluster.cli.import_export.files.time_fields import TimeField, field_reader
from iotdb_cluster.cli.import_export.files.time_reader import TimeReader
from iotdb_cluster.cli.import_export.files.values import CellFormat
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema import join_path, split_device
from iotdb_cluster.schema.inference import common_type
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.catalog import TableColumn

# Returns a device's existing series on the server: measurement or alias -> (measurement, type).
type SeriesLookup = Callable[[str], Mapping[str, tuple[str, ClientType]]]
FLOATING_TYPES = (ClientType.FLOAT, ClientType.DOUBLE)
NUMBER_TYPES = (ClientType.INT32, ClientType.INT64, *FLOATING_TYPES)
TEXT_SUFFIX = "__text"  # names the table column for the devices that have words where others have numbers
_NO_TAG = "_"  # the node for an empty tag between two others


def no_existing_series(_: str) -> Mapping[str, tuple[str, ClientType]]:
    return {}


@dataclass(frozen=True, slots=True)
class ColumnTarget:
    """A value column of a file and the series name and type planned for it.

    `device` is "" if the tags of each row decide it. `data_type` is None if the column is empty.
    """

    column_index: int
    header: str
    device: str
    measurement: str
    exact_name: str  # the unsimplified name, which is used if such a series exists
    data_type: ClientType | None
    cell_format: CellFormat
    may_widen: bool = False  # its integers can go into a new DOUBLE column of a table
    is_inferred_time: bool = False  # only its values make it a TIMESTAMP


class SeriesDestination(NamedTuple):
    """The series that receives the cells of `plan.targets[target]` in rows with one combination of tags."""

    target: int
    device: str
    measurement: str
    data_type: ClientType


class KeySummary(NamedTuple):
    """The time range of the rows with one combination of tags, and their column types if those vary by tags."""

    min_time: int
    max_time: int
    data_types: tuple[ClientType | None, ...] | None
    rounded: Mapping[int, str]  # by target: a cell that a double would change, unless the user chose such a type


class FoundTag(NamedTuple):
    """A column that became a tag because it keeps rows of equal time apart, with the evidence for that."""

    name: str
    repeats: int  # rows that have the time and the other tags of an earlier row
    rows: int  # that were examined


class TargetTable(NamedTuple):
    """The table into which a file is imported. `columns` includes those that the command's files will add."""

    database: str
    name: str
    tags: tuple[str, ...]  # the table's column for each of the plan's `tags.devices`
    name_tags: Mapping[str, str]  # the values of the tags that come from the name of the file or sheet
    columns: Mapping[str, TableColumn]
    split_columns: frozenset[str] = frozenset()  # those that have a companion with `TEXT_SUFFIX`
    found_tag: FoundTag | None = None


@dataclass(frozen=True, slots=True)
class ImportPlan:
    """How to import one file: its format, times, tags and series, all decided before any row is written."""

    source: InputSource
    table: InputTable
    time_reader: TimeReader
    positions: Mapping[int, RepeatedHourPositions]  # by the first line of a part; see `repeated_hour`
    zone_name: str  # "" if every time has its own offset
    tags: TagColumns
    keys: Mapping[TagKey, KeySummary]
    prefix: str  # the parent path for tags that are not paths
    targets: tuple[ColumnTarget, ...]
    excluded: tuple[int, ...]  # indexes of the columns that an option excludes
    redundant: Mapping[int, str]  # why each redundant column is skipped, by index
    rows: int
    has_unique_times: bool  # proven for every key
    is_plain: bool  # nothing had to be guessed
    formulas: bool
    target_table: TargetTable | None = None  # None imports into the tree
    nodes: Mapping[str, str] = field(default_factory=dict)  # the path node or column name for each tag
    common_types: Mapping[tuple[str, str], ClientType] = field(default_factory=dict)  # by device and measurement
    schema_types: tuple[ClientType, ...] = ()  # by column, if the format has a schema
    tag_question: str = ""  # the error to report unless a search finds the missing tag of the new table
    parsed: ParsedParts | None = None
    doubtful_na: frozenset[int] = frozenset()  # the columns with only NA, which may be text or no value
    time_fields: Mapping[int, TimeField] = field(default_factory=dict)  # by column; see `time_field_survey`

    @property
    def layout(self) -> FileLayout:
        return self.table.layout

    @property
    def is_undated(self) -> bool:
        """Whether its table has no time. The last column of `layout` then stands for the hidden one."""
        return self.time_reader.options.is_undated

    def parts(self, progress: ProgressCallback = lambda _: None) -> Iterator[InputPart]:
        return self.table.parts(progress)

    def time_field(self, column_index: int) -> TimeField:
        """Return how a column's cells are read as TIMESTAMP values."""
        return self.time_fields.get(column_index) or TimeField(
            field_reader(self.layout, self.time_reader, column_index)
        )

    def destinations(self, key: TagKey, series_lookup: SeriesLookup) -> list[SeriesDestination] | None:
        """Return the series for one combination of tags, or None if a required tag is missing.

        Names and types that already exist on the server take precedence over the planned ones.
        """
        if self.target_table is not None:
            return self._table_destinations(self.target_table, key)
        route = self._route(self.tags.names_in(key), series_lookup)
        if route is None:
            return None
        device, quantity = route
        data_types = self.keys[key].data_types
        destinations = []
        for index, target in enumerate(self.targets):
            parent, exact, simple = target.device or device, target.exact_name, target.measurement
            if quantity is not None and len(self.targets) == 1:
                exact, simple = quantity
            elif quantity is not None:
                parent = f"{device}.{quantity[1]}"  # several value columns make the quantity a level of the device
            series = series_lookup(parent)
            data_type = self.common_types.get(
                (parent, simple), target.data_type if data_types is None else data_types[index]
            )
            measurement, data_type = series.get(exact) or series.get(simple) or (simple, data_type)
            if data_type is not None:
                destinations.append(SeriesDestination(index, parent, measurement, data_type))
        return destinations

    def data_type(self, key: TagKey, index: int) -> ClientType | None:
        """Return the type of the values of `targets[index]` in the rows with these tags."""
        data_types = self.keys[key].data_types
        return self.targets[index].data_type if data_types is None else data_types[index]

    def layout_key(self, key: TagKey) -> TagKey:
        """Return a value that is equal for all tags whose rows go to the same columns of the table."""
        if self.target_table is None or not self.target_table.split_columns:
            return key[len(self.tags.devices) :]
        return tuple(self.column_name(key, index) for index in range(len(self.targets)))

    def column_name(self, key: TagKey, index: int) -> str:
        """Return the table column for `targets[index]` and a row's tags; "" if the measurement tag is missing."""
        target = self.targets[index]
        if self.tags.quantity is None:
            is_split = self.target_table is not None and target.measurement in self.target_table.split_columns
            has_words = is_split and self.data_type(key, index) not in (None, *NUMBER_TYPES)
            return target.measurement + TEXT_SUFFIX if has_words else target.measurement
        quantity = self.nodes.get(key[len(self.tags.devices)], "")
        return f"{quantity}_{target.measurement}" if quantity and len(self.targets) > 1 else quantity

    def _table_destinations(self, target_table: TargetTable, key: TagKey) -> list[SeriesDestination] | None:
        names = [self.column_name(key, index) for index in range(len(self.targets))]
        if "" in names:
            return None
        return [
            SeriesDestination(index, target_table.name, name, target_table.columns[name].type)
            for index, name in enumerate(names)
            if name in target_table.columns
        ]

    def display_name(self, destination: SeriesDestination) -> str:
        """Return the name of a series or column for a message."""
        name = f"{destination.device}.{destination.measurement}"
        return display_path(name) if self.target_table is None else f"{self.target_table.database}.{name}"

    def _route(self, tags: TagKey, series_lookup: SeriesLookup) -> tuple[str, tuple[str, str] | None] | None:
        """Return the device path for a row's tags, with exact and simplified measurement names; None if invalid."""
        devices, quantity = list(tags[: len(self.tags.devices)]), tags[len(self.tags.devices) :]
        if quantity and is_series_path(quantity[0]) and not devices:
            device, measurement = split_device(try_parse_path(quantity[0]) or "")
            return device, (measurement, measurement)
        while len(devices) > 1 and not devices[-1]:
            devices.pop()
        if devices == [""] or quantity == ("",):
            return None
        prefix: str | None = self.prefix
        if devices and devices[0].startswith("root."):
            prefix = try_parse_path(devices.pop(0))
        if prefix is None:
            return None
        device = join_path([prefix, *(self.nodes[tag] if tag else _NO_TAG for tag in devices)])
        exact = join_path([prefix, *(exact_node(tag or _NO_TAG) for tag in devices)])
        names = (exact_node(quantity[0]), self.nodes[quantity[0]]) if quantity else None
        return exact if exact != device and series_lookup(exact) else device, names


def keys_by_device(plans: Sequence[ImportPlan], series_lookup: SeriesLookup) -> dict[str, list[tuple[int, TagKey]]]:
    """Return the (plan number, key) pairs that write to each device."""
    writers: dict[str, list[tuple[int, TagKey]]] = {}
    for number, plan in enumerate(plans):
        for key in plan.keys:
            for device in {destination.device for destination in plan.destinations(key, series_lookup) or ()}:
                writers.setdefault(device, []).append((number, key))
    return writers


def check_rounding(plans: Sequence[ImportPlan], series_lookup: SeriesLookup) -> None:
    """Raise `DataFileError` if a number would lose digits in its destination series."""
    affected = [(plan, key, summary) for plan in plans for key, summary in plan.keys.items() if summary.rounded]
    for plan, key, summary in affected:
        for destination in plan.destinations(key, series_lookup) or ():
            index, device, measurement, data_type = destination
            if index in summary.rounded and data_type in FLOATING_TYPES:
                target, path = plan.targets[index], plan.display_name(destination)
                column = target.header or target.column_index + 1
                noun, elsewhere = "column", " in a new column"
                if plan.target_table is None:
                    noun = "series"
                    elsewhere = (
                        " in a new series (--device or --rename)" if measurement in series_lookup(device) else ""
                    )
                raise DataFileError(
                    f"{plan.source.title}, column {column}: {summary.rounded[index]} would be rounded in the "
                    f"{data_type.name} {noun} {path}: use --type {assignment(column, 'TEXT')} to keep all "
                    f"digits{elsewhere}, or --type {assignment(column, data_type.name)} to round it"
                )


def check_units(plans: Sequence[ImportPlan], series_lookup: SeriesLookup) -> None:
    """Raise `DataFileError` if numbers with different units of measure would be mixed in one series or column."""
    if len({target.cell_format.unit for plan in plans for target in plan.targets} - {""}) < 2:
        return
    first: dict[tuple[str, str], tuple[str, str]] = {}  # the unit and the file, by device and measurement
    for plan in plans:
        for destination in (item for key in plan.keys for item in plan.destinations(key, series_lookup) or ()):
            target = plan.targets[destination.target]
            if not (unit := target.cell_format.unit) or destination.data_type in (ClientType.TEXT, ClientType.STRING):
                continue
            other, title = first.setdefault((destination.device, destination.measurement), (unit, plan.source.title))
            if other != unit:
                raise DataFileError(
                    f"{plan.display_name(destination)} would mix {other} from {title} with {unit} from "
                    f"{plan.source.title}: import the files separately with --rename, or use "
                    f"--type {assignment(target.header or target.column_index + 1, 'TEXT')} to keep the units in a "
                    "new series or column"
                )


def check_na_columns(plans: Sequence[ImportPlan], series_lookup: SeriesLookup) -> None:
    """Raise `DataFileError` if a column of NA would be skipped, because its series or column has no type yet."""
    for plan in plans:
        doubtful = {index for index, target in enumerate(plan.targets) if target.column_index in plan.doubtful_na}
        for key in plan.keys if doubtful else ():
            doubtful -= {destination.target for destination in plan.destinations(key, series_lookup) or ()}
        if doubtful:
            target = plan.targets[min(doubtful)]
            column = target.header or target.column_index + 1
            raise DataFileError(
                f"the column {column} of {plan.source.title} has only NA, which may be text: "
                f"use --type {assignment(column, 'TEXT')} to store it, or --null NA if it means no value"
            )


def reconcile_tree_plans(plans: Sequence[ImportPlan]) -> list[ImportPlan]:
    """Reconcile the plans, so that all files use the same path node for a tag and the same type for a series."""
    nodes = tag_nodes({tag for plan in plans for key in plan.keys for tag in plan.tags.names_in(key) if tag})
    plans = [replace(plan, nodes=nodes) for plan in plans]
    if len(plans) == 1 and plans[0].tags.type is None:
        return plans
    common: dict[tuple[str, str], ClientType] = {}
    for device, writers in keys_by_device(plans, no_existing_series).items():
        data_types: dict[str, set[ClientType]] = {}
        for number, key in writers if len(writers) > 1 else ():
            for destination in plans[number].destinations(key, no_existing_series) or ():
                if destination.device == device:
                    data_types.setdefault(destination.measurement, set()).add(destination.data_type)
        common |= {(device, name): common_type(types) for name, types in data_types.items() if len(types) > 1}
    return [replace(plan, common_types=common) for plan in plans]


def overlapping_in_tree(plans: Sequence[ImportPlan], series_lookup: SeriesLookup) -> set[int]:
    """Return the indexes of the plans whose values might overwrite each other, judging by their time ranges."""
    suspects = {number for number, plan in enumerate(plans) if not plan.has_unique_times}
    for device, writers in keys_by_device(plans, series_lookup).items():
        latest: dict[str, tuple[int, int]] = {}  # measurement -> the highest time so far, and its plan
        for number, key in sorted(writers, key=lambda writer: plans[writer[0]].keys[writer[1]].min_time):
            plan = plans[number]
            columns: dict[str, int] = {}
            low, high, *_ = plan.keys[key]
            for target, parent, name, _ in plan.destinations(key, series_lookup) or ():
                if parent != device:
                    continue
                if columns.setdefault(name, target) != target:
                    if plan.targets[columns[name]].measurement == plan.targets[target].measurement:
                        continue  # an export has one column per type of a measurement, and each device uses one
                    headers = " and ".join(plan.targets[index].header for index in (columns[name], target))
                    raise DataFileError(
                        f"{plan.source.title}: columns {headers} are both the series "
                        f"{display_path(f'{device}.{name}')}: use --rename to rename or exclude one"
                    )
                if name in latest and latest[name][0] >= low:
                    suspects |= {number, latest[name][1]}
                latest[name] = max(latest.get(name, (high, number)), (high, number))
    return suspects
