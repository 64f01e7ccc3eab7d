"""Converts messages to rows of one table, and chooses the columns that they may add to it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Sequence
from datetime import UTC, tzinfo
from functools import cached_property
from itertools import groupby
from typing import Any, NamedTuple

import msgspec
import numpy as np
from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.blocks import RowBlock
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Column, Int64Array, factorize
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB, TABLE_TAGS_MAX
from iotdb_cluster.common.mqtt_counts import ValueCounts
from iotdb_cluster.common.mqtt_payloads import Record, invalid_payload, read_records, rule_mismatch, storable_records
from iotdb_cluster.common.mqtt_rules import FIELD_LEVEL, TABLE_COLUMNS_BY_RULES_MAX, MqttRule, RuleMessage
from iotdb_cluster.common.packed_cells import RowPacker
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects.write_outcomes import future_time_error, limit_exceeded, most_severe
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.column_origins import ORIGIN_PREFIX, origin_of
from iotdb_cluster.tables.column_quota import ACCOUNT_COLUMNS_MAX, ColumnQuota, account_origin
from iotdb_cluster.tables.errors import OtherDevice, TimeCollision, semantic_error
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices
from iotdb_cluster.tables.histories.carried import CarriedAttributes
from iotdb_cluster.tables.line_protocol.field_types import is_inferred
from iotdb_cluster.tables.mqtt.device_names import may_be_name
from iotdb_cluster.tables.mqtt.layouts import NoValues, RowLayout, ValueKinds, count_values
from iotdb_cluster.tables.mqtt.repairs import is_repairable, is_settled
from iotdb_cluster.tables.mqtt.times import ArrivalTimes, fits_some_unit, read_time_ns
from iotdb_cluster.tables.mqtt.values import KINDS, exact_kind, to_text
from iotdb_cluster.tables.rows import stored_shape
from iotdb_cluster.tables.senders import ANY_SENDER, Sender

LAYOUTS_BYTES_MAX = 16 * MIB
ORIGIN_CHARS_MAX = 300
_LAYOUT_BYTES = 2_000
_KEY_BYTES = 400
_TABLE_COLUMN_BYTES = 50
_ROW_BYTES = 400
_VALUE_BYTES = 64
# A layout keeps its rule and table alive, so their identities are safe keys.
_layouts = Cache[Hashable, RowLayout]("mqtt_layouts", bytes_max=LAYOUTS_BYTES_MAX)
_NO_TIME: tuple[object, int] = None, 0
_kind_of_class = KINDS.__getitem__

_COLLISION = "the row would overwrite another one whose time differs only below the cluster's timestamp_precision"


class ReadContext(NamedTuple):
    """The current time, a function that returns the time zone of a name, and the unit of stored times."""

    now_ns: int
    zone_named: Callable[[str], tzinfo]
    unit_ns: int


class MessageRow(msgspec.Struct, gc=False):
    """A row of a message. The layout's positions refer to `values`, and `cells` are its converted fields."""

    message: int
    record: int
    source: RuleMessage
    layout: RowLayout
    device: str
    time_ns: int | None  # None for the time of arrival
    values: list[Any]
    cells: list[Any]

    def names(self) -> list[int]:
        """Return the positions of the values that could become tags. A row's only value is its reading."""
        layout = self.layout
        positions = layout.value_positions if len(layout.value_positions) > 1 else []
        return [position for position in positions if may_be_name(layout.keys[position], self.values[position])]

    def may_share_tags(self) -> bool:
        """Return whether the row has its own time, and a likely name of its device that is not among its tags."""
        layout = self.layout
        if self.time_ns is None or not layout.likely_names:
            return False
        tags = [str(self.values[position]) for _, position in layout.identity]
        values = [self.values[position] for position in layout.likely_names]
        return any(type(value) in (str, int) and str(value) not in tags for value in values)


class UnstoredPart(NamedTuple):
    """The positions of a row's values that can be stored after a repair, and the first reason why they are not."""

    row: MessageRow
    positions: set[int]
    cause: CallerError


class MessageRows:
    """The rows that some messages give in one version of a table, which is None if it does not exist.

    `errors` has the first reason why a part of each message cannot be stored. The rows lack the values for
    `new_columns`, so the caller adds those columns and converts the messages again. If `cannot_add` is given, it
    rejects the values that need a new column. `without_values` says why a message has nothing to store, by its
    number, and `size_bytes` estimates the memory of the rows with their messages. `counts` has the values of each
    message by record. `too_narrow` has the integer fields that line protocol created, and that a fraction has missed.
    The caller also sets the `new_comments` and converts again, so that each column takes only one spelling of its key.

    `unstored` has the repairable values by message and record. `mismatches` has the errors of the records that only
    another rule could store, among them the `collisions` with other rows. `faults` has each message's first error for
    a part that no replay can store.
    The writer adds the rows that it has sent to `timed`, and reports those that have `failed`.

    A row outside the `granted` devices is rejected before it can add a column or be compared with another sender's.
    The restrictions of the `sender` apply to the rows that need new columns or a new table.
    """

    def __init__(
        self,
        messages: Sequence[RuleMessage],
        table: Table | None,
        context: ReadContext,
        cannot_add: CallerError | None,
        granted: GrantedDevices = ALL_DEVICES,
        sender: Sender = ANY_SENDER,
    ) -> None:
        self.table = table
        self.rows: list[MessageRow] = []
        self.errors: list[CallerError | None] = [None] * len(messages)
        self.counts: list[dict[int, ValueCounts]] = [{} for _ in messages]
        self.too_narrow: set[TableColumn] = set()
        self.new_columns: dict[str, TableColumn] = {}
        self.new_comments: dict[TableColumn, str] = {}
        self.without_values: dict[int, str] = {}
        self.unstored: dict[tuple[int, int], UnstoredPart] = {}
        self.mismatches: dict[int, dict[int, CallerError]] = {}
        self.collisions: dict[int, dict[int, CallerError]] = {}
        self.faults: dict[int, CallerError] = {}
        self.timed: list[tuple[MessageRow, int, int]] = []
        self.failed: set[tuple[int, int]] = set()
        self.size_bytes = 0
        self.lacks_columns = False
        self._context = context
        self._cannot_add = cannot_add
        self._granted = granted
        self._sender = sender
        self._latest_layout: tuple[Hashable, RowLayout] | None = None
        self._latest_time = _NO_TIME
        for number, message in enumerate(messages):
            try:
                self._add_message(number, message)
            except CallerError as error:
                if storable_records(message.payload):
                    self._set_aside(number, 0, error)
                else:
                    self._drop(number, error)

    def _drop(self, message: int, error: CallerError) -> None:
        """Record that no replay can store a part of a message."""
        self.errors[message] = self.errors[message] or error.with_traceback(None)
        self.faults.setdefault(message, error)

    def _set_aside(self, message: int, record: int, error: CallerError) -> None:
        """Keep a whole record for another rule. A replay must not add its repairable values to another row."""
        part = self.unstored.pop((message, record), None)
        if part is not None and self.errors[message] is part.cause:
            self.errors[message] = None
        if is_settled(error) and not isinstance(error, OtherDevice):
            self.mismatches.setdefault(message, {})[record] = error.with_traceback(None)
            self.errors[message] = self.errors[message] or error
        else:
            self._drop(message, error)

    def collide(self, row: MessageRow, error: CallerError) -> None:
        """Record that a row is not written because it would overwrite another one."""
        self.collisions.setdefault(row.message, {})[row.record] = error
        self._set_aside(row.message, row.record, error)

    def overwrite(self, row: MessageRow, error: CallerError) -> None:
        """Record that a row is written, but that a later one replaces some of its values."""
        self.collisions.setdefault(row.message, {})[row.record] = error
        self.mismatches.setdefault(row.message, {})[row.record] = error
        self.errors[row.message] = self.errors[row.message] or error

    def fail(self, row: MessageRow, error: CallerError) -> None:
        """Record that the write of a row has failed."""
        self.failed.add((row.message, row.record))
        self.errors[row.message] = most_severe((self.errors[row.message], error))
        self._leave_out(row, row.layout.positions, error)

    def _leave_out(self, row: MessageRow, positions: Collection[int], error: CallerError) -> None:
        if isinstance(error, TimeCollision):
            self.collide(row, error)
        elif not is_repairable(error):
            self._set_aside(row.message, row.record, error)
        elif positions:
            self.errors[row.message] = self.errors[row.message] or error.with_traceback(None)
            part = self.unstored.setdefault((row.message, row.record), UnstoredPart(row, set(), error))
            part.positions.update(positions)

    def _add_message(self, number: int, message: RuleMessage) -> None:
        rule = message.rule
        levels = rule.topic_levels(message.topic)
        field_level = ""
        if FIELD_LEVEL in rule.named_levels:
            field_level = levels[rule.named_levels[FIELD_LEVEL]].replace("/", ".")
        zone = self._context.zone_named(rule.time_zone) if rule.time_zone else UTC
        self._latest_time = _NO_TIME  # another rule may have another unit or zone
        earlier_rows = len(self.rows)
        no_values = ""
        counts = self.counts[number]
        self.size_bytes += 2 * (len(message.payload) + len(message.topic))
        wanted = message.records if message.kept is None else message.kept
        for index, record in enumerate(read_records(message.payload, rule.list_keys)):
            if wanted is not None and index not in wanted:
                continue
            try:
                row = self._read_row(number, index, message, record, levels, field_level, zone)
                counts[index] = row.layout.counts
                self._add_row(row)
            except NoValues as reason:
                no_values = str(reason)
            except CallerError as error:
                self._set_aside(number, index, error)
            if index not in counts:
                counts[index] = count_values(
                    rule, tuple(record), tuple(map(_kind_of_class, map(type, record.values())))
                )
        if no_values and len(self.rows) == earlier_rows and self.errors[number] is None:
            self.without_values[number] = no_values

    def _layout(
        self,
        rule: MqttRule,
        field_level: str,
        keys: tuple[str, ...],
        kinds: ValueKinds,
        only: frozenset[int] | None,
        misfits: frozenset[int] = frozenset(),
    ) -> RowLayout:
        cache_key = id(rule), id(self.table), field_level, keys, kinds, misfits, only
        if self._latest_layout is not None and self._latest_layout[0] == cache_key:
            return self._latest_layout[1]
        if (layout := _layouts.get(cache_key)) is None:
            layout = RowLayout(rule, self.table, field_level, keys, kinds, misfits, only)
            size = _LAYOUT_BYTES + _KEY_BYTES * len(keys) + 2 * sum(map(len, (field_level, *keys)))
            size += _TABLE_COLUMN_BYTES * len(self._columns)
            _layouts.put(cache_key, layout, size, evict_first=bool(layout.missing))
        self._latest_layout = cache_key, layout
        return layout

    def _read_row(
        self,
        number: int,
        index: int,
        message: RuleMessage,
        record: Record,
        levels: list[str],
        field_level: str,
        zone: tzinfo,
    ) -> MessageRow:
        """Convert a record to a row without a device. Values that do not fit their columns are left out."""
        rule = message.rule
        values = [*record.values(), *levels, None]
        kept = None if message.kept is None else message.kept[index]
        only = None if kept is None else frozenset(kept.positions)
        kinds = tuple(map(_kind_of_class, map(type, record.values())))
        layout = self._layout(rule, field_level, tuple(record), kinds, only)
        if layout.texts is not None:
            self.size_bytes += sum(map(len, layout.texts(values)))  # the rows of a list each copy an inherited text
        if not layout.suits(values):
            layout = self._layout(rule, field_level, layout.keys, tuple(map(exact_kind, record.values())), only)

        row = MessageRow(number, index, message, layout, "", None, values, [])
        if kept is not None:
            row.time_ns = kept.time * self._context.unit_ns + kept.remainder
        elif layout.time_position is not None:
            row.time_ns = self._time_ns(values[layout.time_position], rule, zone)

        while True:
            for position, reason in layout.misspelled.items():
                self._leave_out(row, [position], semantic_error(reason))
            try:
                row.cells = layout.cells(values)
                return row
            except ValueError, OverflowError:
                failing = layout.failing_fields(values)
            if layout.misfits.issuperset(failing):  # they have no other column
                self._leave_out_misfits(row, failing)
                only = frozenset(layout.positions.difference(failing))
            misfits = layout.misfits.union(failing)
            layout = row.layout = self._layout(rule, field_level, layout.keys, layout.kinds, only, misfits)

    def _add_row(self, row: MessageRow) -> None:
        layout = row.layout
        if layout.has_tags:
            row.device = layout.device(row.values)
        try:
            if self._granted is not ALL_DEVICES and self.table:
                device = row.device or layout.device(row.values)
                if not self._granted.has(device):
                    raise self._granted.rejection(self.table, [device])
            if layout.missing:
                self._check_sender(layout, row.values, row.time_ns)
        except CallerError as error:
            self._leave_out(row, layout.positions, error)
            return

        if layout.diversion:
            row.source.diversion = layout.diversion
        if layout.error is not None:
            if not layout.positions and not layout.misfits:
                raise layout.error.with_traceback(None)
            self._drop(row.message, layout.error)
        if layout.missing:
            self._request_columns(row)
        if layout.new_comments:
            self.new_comments = layout.new_comments | self.new_comments
        if layout.is_storable:
            self.rows.append(row)
            self.size_bytes += _ROW_BYTES + _VALUE_BYTES * len(row.values) + len(row.device)

    def _time_ns(self, value: object, rule: MqttRule, zone: tzinfo) -> int:
        """Read a time. The rows of a message often share it, and then it is read once."""
        if value != self._latest_time[0] or type(value) is not type(self._latest_time[0]):
            try:
                self._latest_time = value, read_time_ns(value, rule.time_unit, zone, self._context.now_ns)
            except ValueError as error:
                rejection = rule_mismatch if fits_some_unit(value) else invalid_payload
                raise rejection(f"the time {shown(value)} is invalid: {error}") from None
        return self._latest_time[1]

    def _leave_out_misfits(self, row: MessageRow, failing: dict[int, TableColumn]) -> None:
        for position, column in failing.items():
            if type(row.values[position]) is float and column.type is ClientType.INT64 and is_inferred(column):
                self.too_narrow.add(column)
            text = f"the value {shown(row.values[position])} does not fit the {column.type.name} column '{column.name}'"
            self._leave_out(row, [position], CallerError(Status.STORAGE_ENGINE_ERROR, text))

    @property
    def _columns(self) -> tuple[TableColumn, ...]:
        return () if self.table is None else self.table.columns

    @cached_property
    def _fields_by_origin(self) -> Counter[str]:
        return Counter(map(origin_of, self._columns))

    @cached_property
    def _quota(self) -> ColumnQuota:
        return ColumnQuota(self._sender.limited_account, self._columns)

    def _check_sender(self, layout: RowLayout, values: list[Any], time_ns: int | None) -> None:
        """Raise CallerError for a row that the sender could not write even if the table had its columns."""
        sender = self._sender
        if self.table is None and sender.limited_account:
            tags = {name: to_text(values[position]) for name, position in layout.identity}
            sender.require_device(ObjectName(layout.rule.database, layout.rule.table), {}, tags)
        if time_ns is not None and sender.latest_ms is not None and time_ns // 1_000_000 > sender.latest_ms:
            raise future_time_error()

    def _request_columns(self, row: MessageRow) -> None:
        """Add a row's missing columns to `new_columns` as far as the limits allow, and reject the other values.

        A field's comment names the device that added it. The count for each device thus holds on all nodes and after
        a restart, and falls when a column is dropped.
        """
        self.lacks_columns = True
        layout = row.layout
        tags = sorted(f"{name}={row.values[position]}" for name, position in layout.identity)
        account = self._sender.limited_account
        prefix = account_origin(account, ORIGIN_PREFIX) if account else ORIGIN_PREFIX
        origin = " ".join([prefix, *tags])[:ORIGIN_CHARS_MAX]
        for column in layout.missing:
            if column.name in self.new_columns:
                continue
            if (error := self._cannot_add or self._exceeded_limit(layout.rule, column, origin)) is not None:
                text = error.message
                if self.table is not None or self._cannot_add is None:  # otherwise the error is about the table
                    text = f"the {column.type.name} {column.category.name} '{column.name}' cannot be added: {text}"
                positions = layout.unplaced if layout.has_tags else layout.positions
                self._leave_out(row, positions, CallerError(error.code, text, detailed_code=error.detailed_code))
                return
            is_field = column.category is Category.FIELD
            self._fields_by_origin[origin] += is_field
            comment = origin + (column.comment or "")
            self.new_columns[column.name] = structs.replace(column, comment=comment) if is_field else column

    def _exceeded_limit(self, rule: MqttRule, column: TableColumn, origin: str) -> CallerError | None:
        if len(self._columns) + len(self.new_columns) >= TABLE_COLUMNS_BY_RULES_MAX:
            return limit_exceeded(f"the table has {TABLE_COLUMNS_BY_RULES_MAX:,} columns; drop some, or add it by SQL")
        if column.category is Category.TAG:
            tags = sum(other.category is Category.TAG for other in (*self._columns, *self.new_columns.values()))
            return limit_exceeded(f"the table has {TABLE_TAGS_MAX} tags") if tags >= TABLE_TAGS_MAX else None
        if self._fields_by_origin[origin] >= rule.max_columns:
            advice = "select its keys with the option 'fields', or raise 'max_columns'"
            return limit_exceeded(f"this device has already added {rule.max_columns} columns; {advice}")
        return self._quota.take([column], max(rule.max_columns, ACCOUNT_COLUMNS_MAX))


def shown(value: Any) -> str:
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

    def selected(self, block: int, indexes: Int64Array | None) -> Sequence[MessageRow]:
        """Return some rows of a block, or all of them for None."""
        rows = self.rows[block]
        return rows if indexes is None else [rows[index] for index in indexes.tolist()]


def assign_times(converted: MessageRows, unit_ns: int, arrivals: ArrivalTimes) -> TimedRows:
    """Give the rows times in units of `unit_ns`. A row that collides with an earlier one is rejected."""
    timed: list[tuple[MessageRow, int, int]] = []
    remainders: dict[tuple[str, int], int] = {}
    last_arrival = 0
    is_undated = converted.table is not None and converted.table.is_undated
    for row in converted.rows:
        if row.time_ns is None:
            time = arrivals.assign(row.device, row.source.held_ns // unit_ns)
            remainder = 0
            last_arrival = max(last_arrival, time)
        else:
            time, remainder = divmod(row.time_ns, unit_ns)
        if is_undated or remainders.setdefault((row.device, time), remainder) == remainder:
            timed.append((row, time, remainder))
        else:
            converted.collide(row, semantic_error(_COLLISION))
    if 2 < len(timed) == len(remainders):  # no row overwrites another, so they can be reordered into fewer blocks
        ranks: dict[object, int] = {}
        timed.sort(key=lambda item: ranks.setdefault(item[0].layout, len(ranks)))
    return TimedRows(timed, any(remainders.values()), last_arrival)


def at_time_zero(timed: TimedRows) -> TimedRows:
    """Return rows as an undated reference table stores them. Only what is kept for a replay needs their own times."""
    return TimedRows([(row, 0, 0) for row, _, _ in timed.rows], False, timed.last_arrival)


def pack_rows(timed: TimedRows, is_compared: bool) -> PackedRows:
    """Pack rows into blocks. If `is_compared`, these have the timestamp remainders for collision checks."""
    if len(timed.rows) == 1:
        ((row, time, remainder),) = timed.rows
        cells = [*row.cells, True, remainder] if is_compared else [*row.cells, True]
        return PackedRows([row.layout.packer(is_compared).row(row.device, time, cells)], [(row,)])
    packed = PackedRows([], [])
    for layout, run in groupby(timed.rows, lambda item: item[0].layout):
        rows, times, run_remainders = zip(*run, strict=True)
        columns = [*zip(*[row.cells for row in rows], strict=True), (True,) * len(rows)]
        if is_compared:
            columns.append(run_remainders)
        packed.blocks.append(layout.packer(is_compared).rows([row.device for row in rows], times, columns))
        packed.rows.append(rows)
    return packed


def pack_names(timed: Sequence[tuple[MessageRow, int, int]]) -> PackedRows:
    """Pack only those fields of the rows that could become tags. Rows without any are left out."""
    groups: dict[tuple[RowLayout, tuple[int, ...]], list[tuple[MessageRow, int]]] = {}
    for row, time, _ in timed:
        names = row.names()
        fields = tuple(index for index, position in enumerate(row.layout.field_positions) if position in names)
        if fields:
            groups.setdefault((row.layout, fields), []).append((row, time))
    packed = PackedRows([], [])
    for (layout, fields), group in groups.items():
        rows, times = zip(*group, strict=True)
        packer = RowPacker(stored_shape([layout.fields[index] for index in fields]))
        columns = [*([row.cells[index] for row in rows] for index in fields), [True] * len(rows)]
        packed.blocks.append(packer.rows([row.device for row in rows], times, columns))
        packed.rows.append(rows)
    return packed


def carried_attributes(timed: TimedRows) -> tuple[list[MessageRow], CarriedAttributes]:
    """Return the rows that have attributes, in the order of their messages, and the values of those."""
    labeled = sorted((item for item in timed.rows if item[0].layout.attributes), key=lambda item: item[0].message)
    cells: dict[int, list[bytes | None]] = defaultdict(lambda: [None] * len(labeled))
    for number, (row, _, _) in enumerate(labeled):
        for column, position in row.layout.attributes:
            cells[column.id][number] = to_text(row.values[position]) or b""
    rows, times = [row for row, _, _ in labeled], np.array([time for _, time, _ in labeled], np.int64)
    columns = {str(column_id): Column.of(DataType.TEXT, texts) for column_id, texts in cells.items()}
    return rows, CarriedAttributes(*factorize([row.device for row in rows]), times, columns)
