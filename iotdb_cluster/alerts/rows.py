"""The stored forms of episodes and of events. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import structs

from iotdb_cluster.alerts.devices import names_of, tags_of
from iotdb_cluster.alerts.notices import Events
from iotdb_cluster.alerts.spans import OPEN, Spans, no_spans
from iotdb_cluster.common.columns import Array, Column, Int64Array, RowBatch, concat_rows
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, Table, TableColumn
from iotdb_cluster.tables.columns import unused_name
from iotdb_cluster.tables.layout import EPISODE_KEY, NOTICE, WORST_MARGIN, WORST_TIME

_FIELD = Category.FIELD
# They follow an alert's own columns. Those have names in lower case, so these cannot conflict.
_HIDDEN_COLUMNS = {
    "worst_time": TableColumn("Worst time", ClientType.INT64, _FIELD, -1, source=WORST_TIME),
    "margin": TableColumn("Margin", ClientType.DOUBLE, _FIELD, -2, source=WORST_MARGIN),
    "notice": TableColumn("Notice", ClientType.INT32, _FIELD, -3, source=NOTICE),
    "key": TableColumn("Key", ClientType.INT64, _FIELD, -4, source=EPISODE_KEY),
}
_EPISODE_FIELDS = ("end", "worst", *_HIDDEN_COLUMNS)
_EVENT_FIELDS = {
    "start": ClientType.INT64,
    "end": ClientType.INT64,
    "key": ClientType.INT64,
    "notice": ClientType.INT32,
}


def episode_columns(tag_names: Sequence[str], worst_type: ClientType) -> tuple[TableColumn, ...]:
    """Return the columns of a new alert. A column whose name a tag has gets underscores."""
    return (
        TableColumn(unused_name(TIME_COLUMN, tag_names), ClientType.TIMESTAMP, Category.TIME),
        *(TableColumn(name, ClientType.STRING, Category.TAG) for name in tag_names),
        TableColumn(unused_name("end_time", tag_names), ClientType.TIMESTAMP, _FIELD),
        TableColumn(unused_name("worst", tag_names), worst_type, _FIELD),
    )


def with_hidden_columns(alert: Table) -> Table:
    return structs.replace(alert, columns=(*alert.columns, *_HIDDEN_COLUMNS.values()))


def event_columns(alert: Table) -> tuple[TableColumn, ...]:
    """Return the columns of the internal table with an alert's events. Its times are their numbers."""
    return (
        TableColumn(TIME_COLUMN, ClientType.TIMESTAMP, Category.TIME),
        *(TableColumn(name, kind, _FIELD) for name, kind in _EVENT_FIELDS.items()),
        TableColumn("worst", alert.fields[1].type, _FIELD),
        TableColumn("was_told", ClientType.BOOLEAN, _FIELD),
        TableColumn("noted_ms", ClientType.INT64, _FIELD),
        *(TableColumn(f"tag{position}", ClientType.STRING, Category.TAG) for position in range(len(alert.tags))),
    )


def _column(spans: Spans, name: str, kind: ClientType) -> Column:
    if name == "worst":
        return Column.of(kind.stored_type, spans[name].tolist())
    values = np.ascontiguousarray(spans[name], kind.stored_type.dtype)
    return Column(kind.stored_type, values, values != OPEN if name == "end" else None)


def _rows(table: Table, times: Int64Array, devices: Array, fields: Sequence[Column]) -> RowBatch:
    columns = {table.time: Column(DataType.INT64, times)}
    columns |= zip(table.tags, tags_of(devices, len(table.tags)), strict=True)
    columns |= zip(table.fields, fields, strict=True)
    return RowBatch(times, [columns[column] for column in table.columns])


def episode_rows(alert: Table, episodes: Spans) -> RowBatch:
    """Return episodes as rows of an alert, which may have its hidden columns."""
    fields = [_column(episodes, name, field.type) for name, field in zip(_EPISODE_FIELDS, alert.fields, strict=False)]
    return _rows(alert, np.ascontiguousarray(episodes["start"]), episodes["device"], fields)


def event_rows(table: Table, events: Events, numbers: Int64Array, noted_ms: int) -> RowBatch:
    episodes, count = events.episodes, len(events.episodes)
    fields = [_column(episodes, field.name, field.type) for field in table.fields[:-2]]
    fields += Column(DataType.BOOLEAN, events.were_told), Column(DataType.INT64, np.full(count, noted_ms))
    return _rows(table, numbers, episodes["device"], fields)


def _spans(table: Table, rows: RowBatch, names: dict[TableColumn, str]) -> Spans:
    """Return rows as spans. `names` has the field of `SPAN` for some columns."""
    columns = dict(zip(table.columns, rows.columns, strict=True))
    spans = no_spans(len(rows))
    spans["device"] = names_of([columns[tag] for tag in table.tags], len(rows))
    for column, name in names.items():
        cells = columns[column]
        if name == "worst":
            spans[name] = [cell.decode() if isinstance(cell, bytes) else cell for cell in cells.tolist()]
        else:
            spans[name] = np.where(cells.mask(), np.asarray(cells.values), OPEN if name == "end" else 0)
    spans["last_time"] = spans["start"]
    return spans


def stored_episodes(alert: Table, batches: Sequence[RowBatch]) -> Spans:
    """Return the rows of an alert with its hidden columns as episodes."""
    if not batches:
        return no_spans()
    names = {alert.time: "start", **dict(zip(alert.fields, _EPISODE_FIELDS, strict=True))}
    episodes = _spans(alert, concat_rows(batches), names)
    episodes["is_stored"] = True
    return episodes


def stored_events(table: Table, batches: Sequence[RowBatch]) -> tuple[Events, Int64Array, Int64Array]:
    """Return the events in some rows of their table, their numbers, and the Unix times at which they were noted."""
    rows = concat_rows(batches)
    cells = {column.name: cells for column, cells in zip(table.columns, rows.columns, strict=True)}
    episodes = _spans(table, rows, {field: field.name for field in table.fields[:-2]})
    numbers, were_told, noted_ms = (np.asarray(cells[name].values) for name in (TIME_COLUMN, "was_told", "noted_ms"))
    return Events(episodes, were_told), numbers, noted_ms
