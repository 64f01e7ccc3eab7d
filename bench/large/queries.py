"""The queries, for a table session, the tree and ClickHouse."""

from __future__ import annotations

from typing import NamedTuple

from bench.large.data import DAY_MS, MINUTE_MS, START_MS, Table, device_name

ZONES = ("Europe/Berlin", "Asia/Kolkata")
TREE_OFFSETS_MS = {"": 0, "Asia/Kolkata": 330 * MINUTE_MS}  # days in the tree have a fixed length
_ONE_DEVICE = "FROM t WHERE site = '{site}' AND device = '{device}'"
_COMMON = {
    "first_rows": "SELECT *, 1 FROM t LIMIT 1{run}",
    "device_day": "SELECT time, f0 " + _ONE_DEVICE + " AND time >= {last_day}",
    "device_daily": "SELECT {day} AS d, avg(f1) " + _ONE_DEVICE + " GROUP BY {day_key}",
    "device_newest": "SELECT time, f0, f1 " + _ONE_DEVICE + " ORDER BY time DESC LIMIT 100",
    "site_daily": "SELECT {day} AS d, sum(f0) FROM t WHERE site = '{site}' GROUP BY {day_key}",
    "newest": "SELECT device, {newest} FROM t GROUP BY 1",
    "last_day": "SELECT site, avg({field}) FROM t WHERE time >= {last_day} GROUP BY 1",
    "count": "SELECT min(time), max(time), count(*) + {run} FROM t",
    "top_ten": "SELECT device, sum({field}) AS total FROM t GROUP BY 1 ORDER BY total DESC LIMIT 10",
    "fleet_daily": "SELECT {day} AS d, avg({field}) FROM t GROUP BY {day_key}",
    "rare": "SELECT count(*) FROM t WHERE {field} > 71.47",
}
_TEXT = {
    "by_text": "SELECT message, count(*), avg({field}) FROM t GROUP BY 1",
    "text_search": "SELECT count(*) FROM t WHERE lower(message) LIKE '%{word}%'",
}
TEMPLATES = _COMMON | _TEXT | {"all_fields": "SELECT {day} AS d, {means} FROM t GROUP BY {day_key}"}
_TREE = {
    "first_rows": "SELECT {fields} FROM {root}.** LIMIT 1{run} ALIGN BY DEVICE",
    "device_day": "SELECT f0 FROM {root}.{site}.{device} WHERE time >= {last_day}",
    "device_daily": "SELECT avg(f1) FROM {root}.{site}.{device} GROUP BY {windows}",
    "device_newest": "SELECT f0, f1 FROM {root}.{site}.{device} ORDER BY TIME DESC LIMIT 100",
    "site_daily": "SELECT sum(f0) FROM {root}.{site}.* GROUP BY {windows}, LEVEL = 2",
    "newest": "SELECT LAST {field} FROM {root}.**",
    "last_day": "SELECT avg({field}) FROM {root}.** WHERE time >= {last_day} GROUP BY LEVEL = 2",
    "count": "SELECT min_time({field}), max_time({field}), count({field}) FROM {root}.** GROUP BY LEVEL = 1",
    "top_ten": "SELECT sum({field}) FROM {root}.** ORDER BY sum({field}) DESC LIMIT 10 ALIGN BY DEVICE",
    "fleet_daily": "SELECT avg({field}) FROM {root}.** GROUP BY {windows}, LEVEL = 1",
    "rare": "SELECT count({field}) FROM {root}.** WHERE {field} > 71.47 ALIGN BY DEVICE",
}
_WORDS = ("brake", "timeout", "failed", "service")


class Query(NamedTuple):
    """A key of TEMPLATES, and the time zone of its days if that is not UTC."""

    name: str
    zone: str = ""

    def __str__(self) -> str:
        return f"{self.name} {self.zone}".strip()

    def sql(self, table: Table, dialect: str, run: int, seed: int) -> str:
        """Return the statement for `table`, `tree` or `clickhouse`. Each run and seed has other parameters."""
        device = (run * 7_919 + seed * 104_729 + list(TEMPLATES).index(self.name) * 3_571) % table.devices
        choice = run + seed - 1
        field = table.fields[choice % table.field_count]
        return (_TREE if dialect == "tree" else TEMPLATES)[self.name].format(
            run=run,
            root=f"root.{table.database}",
            site=table.site_name(device),
            device=device_name(device),
            field=field,
            fields=", ".join(table.fields),
            means=", ".join(f"avg({name})" for name in table.fields),
            newest=f"argMax({field}, time)" if dialect == "clickhouse" else f"last({field})",
            word=_WORDS[choice % len(_WORDS)],
            last_day=table.end_ms - DAY_MS if dialect == "tree" else f"{table.end_ms} - {DAY_MS}",
            **self._days(table, dialect),
        )

    def _days(self, table: Table, dialect: str) -> dict[str, str]:
        if dialect == "tree":
            after_last_row = table.end_ms - table.interval_ms + 1  # so that no window is empty
            return {"windows": f"([{START_MS - TREE_OFFSETS_MS[self.zone]}, {after_last_row}), 1d)"}
        if dialect == "table":
            day = f"date_trunc('day', time, '{self.zone}')" if self.zone else f"date_bin({DAY_MS}ms, time)"
            return {"day": day, "day_key": "1"}
        # ClickHouse converts the key to milliseconds after the aggregation, where that costs nothing.
        if self.zone:
            key = f"toStartOfDay(toDateTime(intDiv(time, 1000), '{self.zone}'))"
            return {"day": f"toInt64({key}) * 1000", "day_key": key}
        return {"day": f"intDiv(time, {DAY_MS}) * {DAY_MS}", "day_key": f"intDiv(time, {DAY_MS})"}


def standard_queries(table: Table) -> list[Query]:
    return list(map(Query, _COMMON | _TEXT if table.is_untidy else _COMMON))


def local_day_queries(dialect: str) -> list[Query]:
    zones = [zone for zone in ZONES if dialect != "tree" or zone in TREE_OFFSETS_MS]
    return [Query(name, zone) for zone in zones for name, template in _COMMON.items() if "{day}" in template]
