"""The plan of an import: how a file is read, and which series or column each of its cells goes to."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias

from iotdb_cluster.cli.import_export.files.clock import Clock
from iotdb_cluster.cli.import_export.files.layout import Layout
from iotdb_cluster.cli.import_export.files.options import Unclear
from iotdb_cluster.cli.import_export.files.paths import exact_node, is_series_path, path_of, tag_nodes
from iotdb_cluster.cli.import_export.files.repeated_hour import Positions
from iotdb_cluster.cli.import_export.files.sources import Source
from iotdb_cluster.cli.import_export.files.tables import Part, Progress, Table
from iotdb_cluster.cli.import_export.files.tags import Key, TagColumns
from iotdb_cluster.cli.import_export.files.values import Reading
from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.schema import join_path, split_device
from iotdb_cluster.schema.inference import common_type
from iotdb_cluster.sql.names import shown_path
from iotdb_cluster.tables.catalog import TableColumn

# Returns a device's existing series on the server: measurement or alias -> (measurement, type).
Known: TypeAlias = Callable[[str], Mapping[str, tuple[str, ClientType]]]
FLOATING_TYPES = (ClientType.FLOAT, ClientType.DOUBLE)
_NO_TAG = "_"  # the node for an empty tag between two others


def nothing_known(_: str) -> Mapping[str, tuple[str, ClientType]]:
    return {}


@dataclass(frozen=True, slots=True)
class Target:
    """A value column of a file and the series name and type planned for it.

    `device` is "" if the tags of each row decide it. `data_type` is None if the column is empty.
    """

    place: int
    header: str
    device: str
    measurement: str
    exact: str  # the unsimplified name, which is used if such a series exists
    kind: ClientType | None
    reading: Reading


class Destination(NamedTuple):
    """The series that receives the cells of `plan.targets[target]` in rows with one combination of tags."""

    target: int
    device: str
    measurement: str
    kind: ClientType


class KeyFacts(NamedTuple):
    """The time range of the rows with one combination of tags, and their column types if those vary by tags."""

    low: int
    high: int
    kinds: tuple[ClientType | None, ...] | None
    rounded: Mapping[int, str]  # by target: a cell that a double would change, unless the user chose such a type


class TargetTable(NamedTuple):
    """The table into which a file is imported. `columns` includes those that the command's files will add."""

    database: str
    name: str
    tags: tuple[str, ...]  # the table's column for each of the plan's `tags.devices`
    name_tags: Mapping[str, str]  # the values of the tags that come from the name of the file or sheet
    columns: Mapping[str, TableColumn]


@dataclass(frozen=True, slots=True)
class Plan:
    """How to import one file: its format, times, tags and series, all decided before any row is written."""

    source: Source
    table: Table
    clock: Clock
    positions: Mapping[int, Positions]  # by the first line of a part; see `repeated_hour`
    zone_name: str  # "" if every time has its own offset
    tags: TagColumns
    keys: Mapping[Key, KeyFacts]
    prefix: str  # the parent path for tags that are not paths
    targets: tuple[Target, ...]
    excluded: tuple[int, ...]  # indexes of the columns that an option excludes
    redundant: Mapping[int, str]  # why each redundant column is skipped, by index
    rows: int
    has_unique_times: bool  # proven for every key
    is_plain: bool  # nothing had to be guessed
    formulas: bool
    into: TargetTable | None = None  # None imports into the tree
    nodes: Mapping[str, str] = field(default_factory=dict)  # the path node or column name for each tag
    agreed_kinds: Mapping[tuple[str, str], ClientType] = field(default_factory=dict)  # by device and measurement
    schema_types: tuple[ClientType, ...] = ()  # by column, if the format has a schema

    @property
    def layout(self) -> Layout:
        return self.table.layout

    def parts(self, progress: Progress = lambda _: None) -> Iterator[Part]:
        return self.table.parts(progress)

    def destinations(self, key: Key, known: Known) -> list[Destination] | None:
        """Return the series for one combination of tags, or None if a required tag is missing.

        Names and types that already exist on the server take precedence over the planned ones.
        """
        if self.into is not None:
            return self._table_destinations(self.into, key)
        route = self._route(self.tags.names_in(key), known)
        if route is None:
            return None
        device, quantity = route
        kinds = self.keys[key].kinds
        destinations = []
        for index, target in enumerate(self.targets):
            parent, exact, simple = target.device or device, target.exact, target.measurement
            if quantity is not None and len(self.targets) == 1:
                exact, simple = quantity
            elif quantity is not None:
                parent = f"{device}.{quantity[1]}"  # several value columns make the quantity a level of the device
            series = known(parent)
            kind = self.agreed_kinds.get((parent, simple), target.kind if kinds is None else kinds[index])
            measurement, kind = series.get(exact) or series.get(simple) or (simple, kind)
            if kind is not None:
                destinations.append(Destination(index, parent, measurement, kind))
        return destinations

    def column_name(self, key: Key, target: Target) -> str:
        """Return the column of the table that gets a target's cells; "" if the key names no measurement."""
        if self.tags.quantity is None:
            return target.measurement
        quantity = self.nodes.get(key[len(self.tags.devices)], "")
        return f"{quantity}_{target.measurement}" if quantity and len(self.targets) > 1 else quantity

    def _table_destinations(self, into: TargetTable, key: Key) -> list[Destination] | None:
        names = [self.column_name(key, target) for target in self.targets]
        if "" in names:
            return None
        return [
            Destination(index, into.name, name, into.columns[name].type)
            for index, name in enumerate(names)
            if name in into.columns
        ]

    def shown(self, destination: Destination) -> str:
        """Return the name of a series or column for a message."""
        name = f"{destination.device}.{destination.measurement}"
        return shown_path(name) if self.into is None else f"{self.into.database}.{name}"

    def _route(self, tags: Key, known: Known) -> tuple[str, tuple[str, str] | None] | None:
        """Return the device path for a row's tags and the exact and simplified measurement names, or None if
        invalid.
        """
        devices, quantity = list(tags[: len(self.tags.devices)]), tags[len(self.tags.devices) :]
        if quantity and is_series_path(quantity[0]) and not devices:
            device, measurement = split_device(path_of(quantity[0]) or "")
            return device, (measurement, measurement)
        while len(devices) > 1 and not devices[-1]:
            devices.pop()
        if devices == [""] or quantity == ("",):
            return None
        prefix: str | None = self.prefix
        if devices and devices[0].startswith("root."):
            prefix = path_of(devices.pop(0))
        if prefix is None:
            return None
        device = join_path([prefix, *(self.nodes[tag] if tag else _NO_TAG for tag in devices)])
        exact = join_path([prefix, *(exact_node(tag or _NO_TAG) for tag in devices)])
        names = (exact_node(quantity[0]), self.nodes[quantity[0]]) if quantity else None
        return exact if exact != device and known(exact) else device, names


def keys_by_device(plans: Sequence[Plan], known: Known) -> dict[str, list[tuple[int, Key]]]:
    """Return the (plan number, key) pairs that write to each device."""
    writers: dict[str, list[tuple[int, Key]]] = {}
    for number, plan in enumerate(plans):
        for key in plan.keys:
            for device in {destination.device for destination in plan.destinations(key, known) or ()}:
                writers.setdefault(device, []).append((number, key))
    return writers


def check_rounding(plans: Sequence[Plan], known: Known) -> None:
    """Raise `DataFileError` if a number would lose digits in its destination series."""
    affected = [(plan, key, facts) for plan in plans for key, facts in plan.keys.items() if facts.rounded]
    for plan, key, facts in affected:
        for destination in plan.destinations(key, known) or ():
            index, device, measurement, kind = destination
            if index in facts.rounded and kind in FLOATING_TYPES:
                target, path = plan.targets[index], plan.shown(destination)
                column = target.header or target.place + 1
                noun, elsewhere = "column", " in a new column"
                if plan.into is None:
                    noun = "series"
                    elsewhere = " in a new series (--device or --rename)" if measurement in known(device) else ""
                raise Unclear(
                    f"{plan.source.title}, column {column}: {facts.rounded[index]} would be rounded in the {kind.name} "
                    f"{noun} {path}: use --type '{column}=TEXT' to keep all digits{elsewhere}, "
                    f"or --type '{column}={kind.name}' to round it"
                )


def check_units(plans: Sequence[Plan], known: Known) -> None:
    """Raise `DataFileError` if numbers with different units of measure would be mixed in one series or column."""
    if len({target.reading.unit for plan in plans for target in plan.targets} - {""}) < 2:
        return
    first: dict[tuple[str, str], tuple[str, str]] = {}  # the unit and the file, by device and measurement
    for plan in plans:
        for destination in (item for key in plan.keys for item in plan.destinations(key, known) or ()):
            target = plan.targets[destination.target]
            if not (unit := target.reading.unit) or destination.kind in (ClientType.TEXT, ClientType.STRING):
                continue
            other, title = first.setdefault((destination.device, destination.measurement), (unit, plan.source.title))
            if other != unit:
                raise Unclear(
                    f"{plan.shown(destination)} would mix {other} from {title} with {unit} from {plan.source.title}: "
                    "import the files separately with --rename, or use "
                    f"--type '{target.header or target.place + 1}=TEXT' to keep the units in a new series or column"
                )


def agreed(plans: Sequence[Plan]) -> list[Plan]:
    """Reconcile the plans, so that all files use the same path node for a tag and the same type for a series."""
    nodes = tag_nodes({tag for plan in plans for key in plan.keys for tag in plan.tags.names_in(key) if tag})
    plans = [replace(plan, nodes=nodes) for plan in plans]
    if len(plans) == 1 and plans[0].tags.type is None:
        return plans
    common: dict[tuple[str, str], ClientType] = {}
    for device, writers in keys_by_device(plans, nothing_known).items():
        kinds: dict[str, set[ClientType]] = {}
        for number, key in writers if len(writers) > 1 else ():
            for destination in plans[number].destinations(key, nothing_known) or ():
                if destination.device == device:
                    kinds.setdefault(destination.measurement, set()).add(destination.kind)
        common |= {(device, name): common_type(types) for name, types in kinds.items() if len(types) > 1}
    return [replace(plan, agreed_kinds=common) for plan in plans]


def overlapping_in_tree(plans: Sequence[Plan], known: Known) -> set[int]:
    """Return the indexes of the plans whose values might overwrite each other, judging by their time ranges."""
    suspects = {number for number, plan in enumerate(plans) if not plan.has_unique_times}
    for device, writers in keys_by_device(plans, known).items():
        latest: dict[str, tuple[int, int]] = {}  # measurement -> the highest time so far, and its plan
        for number, key in sorted(writers, key=lambda writer: plans[writer[0]].keys[writer[1]].low):
            plan = plans[number]
            columns: dict[str, int] = {}
            low, high, *_ = plan.keys[key]
            for target, parent, name, _ in plan.destinations(key, known) or ():
                if parent != device:
                    continue
                if columns.setdefault(name, target) != target:
                    if plan.targets[columns[name]].measurement == plan.targets[target].measurement:
                        continue  # an export has one column per type of a measurement, and each device uses one
                    headers = " and ".join(plan.targets[index].header for index in (columns[name], target))
                    raise Unclear(
                        f"{plan.source.title}: columns {headers} are both the series {shown_path(f'{device}.{name}')}: "
                        "use --rename to rename or exclude one"
                    )
                if name in latest and latest[name][0] >= low:
                    suspects |= {number, latest[name][1]}
                latest[name] = max(latest.get(name, (high, number)), (high, number))
    return suspects
