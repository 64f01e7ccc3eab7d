"""Writes the queries for the alerts on charted tables, and for the episodes of the charted devices."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.common import chart_requests as requests
from iotdb_cluster.common.chart_requests import ChartQuery, ResultColumns
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.tables.alert_statements import definition_of
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, Table
from iotdb_cluster.tables.charts.reach import Reach, span_of
from iotdb_cluster.tables.charts.table_queries import charted_fields, has_any_of, is_in_groups, label_named, where

_STATES = "SELECT database, table_name, condition, state, lag_seconds FROM alerts"


def _full_name(table: Table) -> str:
    return f"{quote_name(table.database)}.{quote_name(table.name)}"


@dataclass(frozen=True, slots=True)
class ChartedAlert:
    """An alert, its source, and the charts of that source. The alert's tags are the first tags of the source."""

    alert: Table
    source: Table
    charts: Sequence[Reach]

    def _used_ids(self) -> set[int]:
        return {column_id for _, column_id in self.alert.derivation.source_columns} if self.alert.derivation else set()

    def _shows_values(self, reach: Reach) -> bool:
        """Return whether a chart has all fields that the alert reads, from which its worst values are computed."""
        others = set(self.source.fields).difference(charted_fields(reach.chart, self.source))
        return not reach.is_link or self._used_ids().isdisjoint(field.id for field in others)

    def _shows_condition(self, reach: Reach) -> bool:
        """Return whether the condition names nothing beyond a chart. A text or a tag can name other devices."""
        _, when, _, until = definition_of(self.alert)
        is_general = "'" not in when + until and self._used_ids().isdisjoint(tag.id for tag in self.source.tags)
        return not reach.is_link or (self._shows_values(reach) and is_general)

    def description(self, state: dict[str, Any]) -> dict[str, Any]:
        """Describe the alert like information_schema.alerts, whose row for it is `state` if that was read."""
        field = self.alert.alert.charted_field(self.source) if self.alert.alert else None
        fields = {column.name for reach in self.charts for column in charted_fields(reach.chart, self.source)}
        return {
            "database": self.alert.database,
            "table_name": self.alert.name,
            "source_database": self.source.database,
            "source_table": self.source.name,
            "field": field if field in fields or not self.charts[0].is_link else None,
            "is_charted": field is None or field in fields,
            "condition": state.get("condition") if any(map(self._shows_condition, self.charts)) else None,
            "state": state.get("state"),
            "lag_seconds": state.get("lag_seconds"),
        }

    def _own_tag(self, name: str) -> str | None:
        """Return the alert's column for a tag of the source. They match by position, since the source can rename it."""
        pairs = zip(self.source.tags, self.alert.tags, strict=False)
        return next((f"episode.{quote_name(own.name)}" for tag, own in pairs if tag.name == name), None)

    def _of_devices(self, reach: Reach) -> list[str]:
        """Return the conditions that an episode is of one of a chart's devices."""
        conditions, of_source = [], []
        for name, values in reach.chart.filters().items():
            if (tag := self._own_tag(name)) is not None:
                conditions.append(has_any_of(tag, values))
            else:
                of_source.append(has_any_of(quote_name(label_named(self.source, name).name), values))
        if not of_source:
            return conditions

        # An alert has no attributes, so its source tells which devices have the selected ones.
        tags = [quote_name(tag.name) for tag in self.source.tags]
        devices = f"SELECT DISTINCT {', '.join(tags) or '1'} FROM {_full_name(self.source)}{where(of_source)}"
        same = [
            f"device.{quote_name(tag.name)} IS NOT DISTINCT FROM {self._own_tag(tag.name) or 'NULL'}"
            for tag in self.source.tags
        ]
        return [*conditions, f"EXISTS (SELECT 1 FROM ({devices}) AS device{where(same)})"]

    def _shown_by(self, charts: Sequence[Reach], *, is_open: bool) -> str:
        """Return the condition that one of the charts shows an episode. Each shows the open ones of its devices."""
        tests = [
            [*self._of_devices(reach), *([] if is_open else self._overlaps(reach, *reach.range))] for reach in charts
        ]
        return " OR ".join(f"({' AND '.join(own) or 'true'})" for own in tests) or "false"

    def _overlaps(self, reach: Reach, start_ms: float, end_ms: float) -> list[str]:
        began = reach.during(f"episode.{quote_name(self.alert.time.name)}", (-math.inf, end_ms))
        lasted = reach.during(self._end_time, (start_ms, math.inf))
        return [*began, *(f"({self._end_time} IS NULL OR {test})" for test in lasted)]

    @property
    def _end_time(self) -> str:
        return f"episode.{quote_name(self.alert.fields[0].name)}"

    def _selected(self, bounds: requests.Bounds | None, lines: requests.Lines) -> str:
        conditions = [
            f"({self._shown_by(self.charts, is_open=bounds is None)})",
            *([f"{self._end_time} IS NULL"] if bounds is None else self._overlaps(self.charts[0], *span_of(bounds))),
            *is_in_groups([self._own_tag(key) for key in lines.keys], lines.groups),
        ]
        return f"FROM {_full_name(self.alert)} AS episode{where(conditions)}"

    def query(self, request: requests.Episodes | requests.OpenEpisodeCount) -> ChartQuery:
        if isinstance(request, requests.OpenEpisodeCount):
            return ChartQuery(f"SELECT count(*) {self._selected(None, requests.Lines())}", self.alert.database)

        # One chart's fields say nothing about the devices of another.
        worst = f"episode.{quote_name(self.alert.fields[1].name)}"
        if len(with_values := list(filter(self._shows_values, self.charts))) < len(self.charts):
            worst = f"CASE WHEN {self._shown_by(with_values, is_open=request.bounds is None)} THEN {worst} END"
        keys = [f"episode.{quote_name(column.name)}" for column in (self.alert.time, *self.alert.tags)]
        selected = self._selected(request.bounds, request.lines)
        sql = f"SELECT {', '.join([*keys, self._end_time, worst])} {selected} ORDER BY 1 DESC LIMIT {request.limit}"
        return ChartQuery(sql, self.alert.database, request.limit)


def alerts_query(alerts: Sequence[ChartedAlert], request: requests.Alerts) -> ChartQuery:
    """Return the query that describes some alerts."""

    def describe(result: ResultColumns) -> object:
        rows = (dict(zip(result.by_name, row, strict=True)) for row in zip(*result.by_name.values(), strict=True))
        states = {(row["database"], row["table_name"]): row for row in rows}
        return [each.description(states.get((each.alert.database, each.alert.name), {})) for each in alerts]

    return ChartQuery(_STATES if alerts and request.has_states else "", INFORMATION_SCHEMA, summarize=describe)
