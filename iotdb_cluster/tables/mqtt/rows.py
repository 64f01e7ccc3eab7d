"""Converts messages to rows of one table, and chooses the columns that they may add to it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from datetime import UTC, tzinfo
from functools import cached_property
from itertools import groupby
from operator import call
from typing import Any, NamedTuple

import msgspec
from msgspec import structs

from iotdb_cluster.common.blocks import RowBlock
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB, TABLE_TAGS_MAX
from iotdb_cluster.common.mqtt_rules import FIELD_LEVEL, TABLE_COLUMNS_BY_RULES_MAX, MqttRule, RuleMessage, TopicTree
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import attribute_key, device_of_tags
from iotdb_cluster.tables.line_protocol.targets import NEW_TABLE
from iotdb_cluster.tables.mqtt.layouts import RowLayout
from iotdb_cluster.tables.mqtt.payloads import Record, invalid_payload, read_records
from iotdb_cluster.tables.mqtt.times import ArrivalTimes, read_time_ns
from iotdb_cluster.tables.mqtt.values import NEW_TYPES, to_text

LAYOUTS_BYTES_MAX = 16 * MIB
ORIGIN_CHARS_MAX = 300
_LAYOUT_BYTES = 2_000
_KEY_BYTES = 400
_TABLE_COLUMN_BYTES = 50
# A layout keeps its rule and table alive, so their identities are safe keys.
_layouts = Cache[Hashable, RowLayout]("mqtt_layouts", bytes_max=LAYOUTS_BYTES_MAX)

_COLLISION = "the row would overwrite another one whose time differs only below the cluster's timestamp_precision"

ROWS_MAX = 100
ERROR_COLUMN = "Rejected"  # cannot be a table's column, whose names are in lower case


class ReadContext(NamedTuple):
    """The current time, and a function that returns the time zone of a name."""

    now_ns: int
    zone_named: Callable[[str], tzinfo]


class MessageRow(msgspec.Struct, gc=False):
    """A row of a message. The layout's positions refer to `values`, and `cells` are its converted fields."""

    message: int
    layout: RowLayout
    device: str
    time_ns: int | None  # None for the time of arrival
    values: list[Any]
    cells: list[Any]


class MessageRows:
    """The rows that some messages give in one version of a table, which is None if it does not exist.

    `errors` has the first reason why a part of each message cannot be stored. The rows lack the values for
    `new_columns`, so the caller adds those columns and converts the messages again. If `cannot_add` is given, it
    rejects the values that need a new column.
    """

    def __init__(
        self, messages: Sequence[RuleMessage], table: Table | None, context: ReadContext, cannot_add: CallerError | None
    ) -> None:
        self.table = table
        self.rows: list[MessageRow] = []
        self.errors: list[CallerError | None] = [None] * len(messages)
        self.new_columns: dict[str, TableColumn] = {}
        self.lacks_columns = False
        self._context = context
        self._cannot_add = cannot_add
        self._storage_path = "" if table is None else table.storage_path
        self._latest_layout: tuple[Hashable, RowLayout] | None = None
        for number, message in enumerate(messages):
            try:
                self._add_message(number, message)
            except CallerError as error:
                self.reject(number, error)

    def reject(self, message: int, error: CallerError) -> None:
        self.errors[message] = self.errors[message] or error.with_traceback(None)

    def _add_message(self, number: int, message: RuleMessage) -> None:
        rule = message.rule
        levels = message.topic.split("/")
        field_level = levels[rule.named_levels[FIELD_LEVEL]] if FIELD_LEVEL in rule.named_levels else ""
        zone = self._context.zone_named(rule.time_zone) if rule.time_zone else UTC
        levels = levels[: rule.topic.count("/") + 1]  # each row copies them, and `#` can match thousands
        for record in read_records(message.payload, rule.time):
            try:
                self._add_record(number, rule, record, levels, field_level, zone)
            except CallerError as error:
                self.reject(number, error)

    def _layout(self, rule: MqttRule, field_level: str, record: Record) -> RowLayout:
        keys = tuple(record)
        types = tuple(map(NEW_TYPES.__getitem__, map(type, record.values())))
        cache_key = id(rule), id(self.table), field_level, keys, types
        if self._latest_layout is not None and self._latest_layout[0] == cache_key:
            return self._latest_layout[1]
        if (layout := _layouts.get(cache_key)) is None:
            layout = RowLayout(rule, self.table, field_level, keys, types)
            size = _LAYOUT_BYTES + _KEY_BYTES * len(keys) + 2 * sum(map(len, (field_level, *keys)))
            size += _TABLE_COLUMN_BYTES * len(self._columns)
            _layouts.put(cache_key, layout, size, evict_first=bool(layout.missing))
        self._latest_layout = cache_key, layout
        return layout

    def _add_record(
        self, number: int, rule: MqttRule, record: Record, levels: list[str], field_level: str, zone: tzinfo
    ) -> None:
        layout = self._layout(rule, field_level, record)
        values = [*record.values(), *levels, None]
        time_ns = None
        if layout.time_position is not None:
            try:
                time_ns = read_time_ns(values[layout.time_position], rule.time_unit, zone, self._context.now_ns)
            except ValueError as error:
                raise invalid_payload(f"the time {_shown(values[layout.time_position])} is invalid: {error}") from None
        try:
            cells = list(map(call, layout.converters, map(values.__getitem__, layout.field_positions)))
        except (ValueError, OverflowError):
            self._add_record(number, rule, self._without_misfits(number, layout, record), levels, field_level, zone)
            return
        if layout.error is not None:
            self.reject(number, layout.error)
        if layout.missing:
            self._request_columns(number, layout, values)
        if layout.is_storable:
            tags = list(map(to_text, map(values.__getitem__, layout.tag_positions)))
            device = device_of_tags(self._storage_path, tags)
            self.rows.append(MessageRow(number, layout, device, time_ns, values, cells))

    def _without_misfits(self, number: int, layout: RowLayout, record: Record) -> Record:
        """Reject the values that do not fit their columns, and return the record with nulls in their place."""
        items = list(record.items())
        fitting = dict(record)
        for column, position, convert in zip(layout.fields, layout.field_positions, layout.converters, strict=True):
            key, value = items[position]
            try:
                convert(value)
            except (ValueError, OverflowError):
                fitting[key] = None
                text = f"the value {_shown(value)} does not fit the {column.type.name} column '{column.name}'"
                self.reject(number, CallerError(Status.STORAGE_ENGINE_ERROR, text))
        return fitting

    @property
    def _columns(self) -> tuple[TableColumn, ...]:
        return () if self.table is None else self.table.columns

    @cached_property
    def _fields_by_origin(self) -> Counter[str | None]:
        return Counter(column.comment for column in self._columns)

    def _request_columns(self, number: int, layout: RowLayout, values: list[Any]) -> None:
        """Add a row's missing columns to `new_columns` as far as the limits allow, and reject the other values.

        A field's comment names the device that added it. The count for each device thus holds on all nodes and after
        a restart, and falls when a column is dropped.
        """
        self.lacks_columns = True
        tags = sorted(f"{name}={values[position]}" for name, position in layout.identity)
        origin = " ".join(["added by MQTT", *tags])[:ORIGIN_CHARS_MAX]
        for column in layout.missing:
            if column.name in self.new_columns:
                continue
            if (error := self._cannot_add or self._exceeded_limit(layout.rule, column, origin)) is not None:
                text = f"the column '{column.name}' cannot be added: {error.message}"
                self.reject(number, CallerError(error.code, text, detailed_code=error.detailed_code))
                return
            is_field = column.category is Category.FIELD
            self._fields_by_origin[origin] += is_field
            self.new_columns[column.name] = structs.replace(column, comment=origin) if is_field else column

    def _exceeded_limit(self, rule: MqttRule, column: TableColumn, origin: str) -> CallerError | None:
        if len(self._columns) + len(self.new_columns) >= TABLE_COLUMNS_BY_RULES_MAX:
            return limit_exceeded(f"the table has {TABLE_COLUMNS_BY_RULES_MAX:,} columns; drop some, or add it by SQL")
        if column.category is Category.TAG:
            tags = sum(other.category is Category.TAG for other in (*self._columns, *self.new_columns.values()))
            return limit_exceeded(f"the table has {TABLE_TAGS_MAX} tags") if tags >= TABLE_TAGS_MAX else None
        if self._fields_by_origin[origin] >= rule.max_columns:
            advice = "select its keys with the option 'fields', or raise 'max_columns'"
            return limit_exceeded(f"this device has already added {rule.max_columns} columns; {advice}")
        return None


def _shown(value: Any) -> str:
    return abbreviate(repr(value))


class TimedRows(NamedTuple):
    """Rows, each with its time and the nanoseconds that were cut off it. `is_truncated` unless all of those are 0."""

    rows: list[tuple[MessageRow, int, int]]
    is_truncated: bool
    last_arrival: int


class PackedRows(NamedTuple):
    """Blocks with the rows of each."""

    blocks: list[RowBlock]
    rows: list[tuple[MessageRow, ...]]


def assign_times(converted: MessageRows, unit_ns: int, arrivals: ArrivalTimes) -> TimedRows:
    """Give the rows times in units of `unit_ns`. A row that collides with an earlier one is rejected."""
    timed: list[tuple[MessageRow, int, int]] = []
    remainders: dict[tuple[str, int], int] = {}
    last_arrival = 0
    for row in converted.rows:
        if row.time_ns is None:
            time = arrivals.assign(row.device)
            remainder = 0
            last_arrival = max(last_arrival, time)
        else:
            time, remainder = divmod(row.time_ns, unit_ns)
        if remainders.setdefault((row.device, time), remainder) == remainder:
            timed.append((row, time, remainder))
        else:
            converted.reject(row.message, semantic_error(_COLLISION))
    if 2 < len(timed) == len(remainders):  # no row overwrites another, so they can be reordered into fewer blocks
        ranks: dict[object, int] = {}
        timed.sort(key=lambda item: ranks.setdefault(item[0].layout, len(ranks)))
    return TimedRows(timed, any(remainders.values()), last_arrival)


def pack_rows(timed: TimedRows, is_compared: bool) -> PackedRows:
    """Pack rows into blocks. If `is_compared`, these have the timestamp remainders for collision checks."""
    packed = PackedRows([], [])
    for layout, run in groupby(timed.rows, lambda item: item[0].layout):
        rows, times, run_remainders = zip(*run, strict=True)
        columns = [*zip(*[row.cells for row in rows], strict=True), (True,) * len(rows)]
        if is_compared:
            columns.append(run_remainders)
        packed.blocks.append(layout.packer(is_compared).rows([row.device for row in rows], times, columns))
        packed.rows.append(rows)
    return packed


def attribute_values(rows: Iterable[MessageRow]) -> dict[str, dict[str, bytes]]:
    """Return the last value of each attribute and device."""
    values: dict[str, dict[str, bytes]] = {}
    for row in sorted(rows, key=lambda row: row.message):
        for column, position in row.layout.attributes:
            values.setdefault(attribute_key(column), {})[row.device] = to_text(row.values[position]) or b""
    return values


def preview_columns(
    message: RuleMessage, table: Table | None, context: ReadContext, unit_ns: int
) -> list[tuple[str, ClientType, list[Any]]]:
    """Return the name, type and cells of each column that the message writes. Raises CallerError if it has no row."""
    rule = message.rule
    if TopicTree([rule]).match(message.topic) is None:
        raise semantic_error(f"the topic '{abbreviate(message.topic)}' does not match '{rule.topic}'")
    table = table or Table(rule.database, rule.table, tuple(NEW_TABLE.values()))
    while (converted := MessageRows([message], table, context, None)).new_columns:
        table = structs.replace(table, columns=(*table.columns, *converted.new_columns.values()))
    (error,) = converted.errors
    if error is not None and not converted.rows:
        raise error
    rows = []
    for row in converted.rows[:ROWS_MAX]:
        layout = row.layout
        cells: dict[str, Any] = {table.time.name: (context.now_ns if row.time_ns is None else row.time_ns) // unit_ns}
        cells |= {name: to_text(row.values[position]) for name, position in layout.identity}
        cells |= {column.name: to_text(row.values[position]) for column, position in layout.attributes}
        rows.append(cells | {column.name: cell for column, cell in zip(layout.fields, row.cells, strict=True)})
    names = dict.fromkeys(name for cells in rows for name in cells)
    columns = [(name, table.by_name[name].type, [cells.get(name) for cells in rows]) for name in names]
    return columns if error is None else [*columns, (ERROR_COLUMN, ClientType.STRING, [error.message] * len(rows))]
