"""How the fleet benchmark writes to and queries each database. An instance is one connection."""

from __future__ import annotations

import json
import re
import struct
import time
from collections.abc import Callable
from functools import cache
from typing import Any, ClassVar

import numpy as np

from bench.fleet.data import (
    LEVEL_MAX,
    SLOTS,
    STATES,
    TEMPLATE_MODELS,
    TICK_MS,
    TYPE_NAMES,
    Batch,
    Delete,
    Fleet,
    Query,
    Table,
    numbers,
)
from bench.harness.http import AUTHORIZATION, POLL_S, HttpClient
from bench.harness.thrift import BOOLEAN, TEXT, THRIFT, RequestFailed, ResultSet, Session, encode, execute_as_0_12

WORD_VALUES = {b"false": 0, b"true": 1} | {state.encode(): index for index, state in enumerate(STATES)}


@cache
def cell_table(encode: Callable[[int, float], bytes]) -> np.ndarray:
    """Return every cell that can occur, encoded, by type and level."""
    levels = np.arange(LEVEL_MAX + 1)
    values = [numbers(np.full_like(levels, kind), levels).tolist() for kind in range(len(TYPE_NAMES))]
    return np.array([[encode(kind, value) for value in row] for kind, row in enumerate(values)], object)


def encoded_cells(fleet: Fleet, batch: Batch, encode: Callable[[int, float], bytes]) -> np.ndarray:
    """Return cells[row, slot]; missing ones are empty."""
    cells = cell_table(encode)[fleet.types[batch.devices], fleet.levels[batch.ticks, batch.devices]]
    cells[~fleet.sent[batch.ticks, batch.devices]] = b""
    return cells


def record_cell(kind: int, value: float) -> bytes:
    if kind == TEXT:
        text = STATES[int(value)].encode()
        return struct.pack(">bi", kind, len(text)) + text
    code = "?iqfd"[kind]
    return struct.pack(f">b{code}", kind, value if code in "fd" else int(value))


def line_cell(kind: int, value: float) -> bytes:
    """Encode a field value for line protocol.

    BOOLEAN and TEXT become integers: VictoriaMetrics has no strings, and QuestDB no null booleans.
    """
    return f"{value!r}".encode() if TYPE_NAMES[kind] in ("FLOAT", "DOUBLE") else b"%di" % value


def table_of(names: str, rows: list[Any]) -> Table:
    """Build a table from tuples, without the rows whose value is null."""
    columns = names.split()
    cells = np.array(rows, float).reshape(-1, len(columns))
    return without_nulls(dict(zip(columns, cells.T, strict=True)))


def without_nulls(table: Table) -> Table:
    valid = ~np.isnan(table["value"])
    return {name: cells[valid] for name, cells in table.items()}


class TreeClient:
    """A client of this server or Apache IoTDB 2.0 that uses insertRecords and tree SQL."""

    consistent = True  # a query sees every acknowledged write, and ranges can be deleted
    probed = True  # small queries run beside each phase, and are cheap enough not to distort its CPU time

    def __init__(self, fleet: Fleet, port: int, timeout_s: float) -> None:
        self.fleet, self.port, self.session = fleet, port, Session(port, timeout_s)
        self._measurements = cache(self._measurements_of)

    def close(self) -> None:
        self.session.close()

    def prepare(self) -> None:
        if not self.fleet.untidy:
            return
        self.session.execute("CREATE DATABASE root.fleet")
        for model in TEMPLATE_MODELS:
            series = zip(self.fleet.names[model], self.fleet.model_types[model], strict=True)
            columns = ", ".join(f"{name} {TYPE_NAMES[kind]}" for name, kind in series)
            self.session.execute(f"CREATE DEVICE TEMPLATE m{model} {'ALIGNED' if model % 2 else ''} ({columns})")
            self.session.execute(f"SET DEVICE TEMPLATE m{model} TO root.fleet.m{model}")

    def _measurements_of(self, key: int) -> list[str]:
        return [name for slot, name in enumerate(self.fleet.names[key >> SLOTS]) if key >> slot & 1]

    def encode(self, batch: Batch) -> bytes:
        fleet = self.fleet
        keys = fleet.model[batch.devices] << SLOTS | fleet.sent[batch.ticks, batch.devices] @ (1 << np.arange(SLOTS))
        request = THRIFT.TSInsertRecordsReq(
            self.session.id,
            [fleet.paths[device] for device in batch.devices.tolist()],
            list(map(self._measurements, keys.tolist())),
            list(map(b"".join, encoded_cells(fleet, batch, record_cell).tolist())),
            fleet.times[batch.ticks, batch.devices].tolist(),
            batch.aligned,
        )
        return encode("insertRecords", request)

    def write(self, frame: bytes) -> None:
        self.session.send("insertRecords", frame)

    def delete(self, delete: Delete) -> None:
        begin, end = (self.fleet.start_ms + tick * TICK_MS for tick in (delete.ticks.start, delete.ticks.stop))
        self.session.execute(f"DELETE FROM {delete.paths} WHERE time >= {begin} AND time < {end}")

    def publish(self) -> None:
        """Read the whole fleet once, so that work which the server defers to the first read counts as ingest."""
        self.run(self.fleet.query("top10"))

    def flush(self) -> None:
        self.session.execute("FLUSH")

    def compact(self) -> None:
        execute_as_0_12(self.port, "FULL MERGE")

    def is_compacting(self) -> bool:
        return execute_as_0_12(self.port, "SHOW MERGE") > 0

    def latest(self, device: int, after_ms: int) -> list[tuple[int, float]]:
        """Return the newest point of slot 0, if there is one."""
        result = self.session.execute(f"SELECT LAST s0 FROM {self.fleet.paths[device]} WHERE time > {after_ms}")
        times, columns = result.decode()
        return [(when, float(columns["Value"][row])) for row, when in enumerate(times.tolist())]

    def statement(self, query: Query) -> str:
        fleet, name, mean = self.fleet, f"s{query.slot}", f"avg(s{query.slot})"
        where = f"WHERE time >= {query.begin}" + (f" AND time < {query.end}" if query.bounded else "")
        span, paths = f"[{query.begin}, {query.end})", [fleet.paths[device] for device in query.devices]
        return {
            "last": f"SELECT LAST * FROM {fleet.pattern} {where}",
            "count": f"SELECT count(*) FROM {fleet.pattern} {where} GROUP BY LEVEL = 1",
            "threshold": f"SELECT {name} FROM {fleet.pattern} {where} AND {name} > {query.threshold} ALIGN BY DEVICE",
            "hourly": f"SELECT {mean} FROM {fleet.pattern} GROUP BY ({span}, 1h) ALIGN BY DEVICE",
            "top10": f"SELECT {mean} FROM {fleet.pattern} {where} ORDER BY {mean} DESC LIMIT 10 ALIGN BY DEVICE",
            "history": f"SELECT {', '.join(fleet.names[fleet.model[query.devices[0]]])} FROM {paths[0]} {where}",
            "max8": f"SELECT max_value({name}) FROM {', '.join(paths)} GROUP BY ({span}, 1m), LEVEL = 1",
        }[query.kind]

    def run(self, query: Query) -> ResultSet:
        return self.session.execute(self.statement(query))

    def decode(self, query: Query, result: ResultSet) -> Table:
        times, named = result.decode()
        columns = list(named.values())
        if query.kind == "count":
            return {"value": np.array([sum(column.sum() for column in columns)])}
        if query.kind == "history":
            return self._cells(times, named)
        if query.kind == "last":
            return self._last_points(times, *columns)
        if query.kind == "max8":  # devices at different depths give a column each
            return without_nulls({"window": (times - query.begin) / query.window_ms, "value": np.fmax.reduce(columns)})
        table = {"device": self._device_numbers(columns[0].tolist()), "value": columns[1]}
        if query.kind == "threshold":
            return table | {"time": times}
        if query.kind == "hourly":
            table["window"] = (times - query.begin) / query.window_ms
        return without_nulls(table)

    def _device_numbers(self, paths: list[bytes]) -> np.ndarray:
        numbers_by_path = {path.encode(): device for device, path in enumerate(self.fleet.paths)}
        return np.array([numbers_by_path.get(path, -1) for path in paths], np.int64)

    @staticmethod
    def _cells(times: np.ndarray, columns: dict[str, np.ndarray]) -> Table:
        rows = [
            (when, int(name[-1]), WORD_VALUES.get(value, value))
            for name, column in columns.items()
            for when, value in zip(times.tolist(), column.tolist(), strict=True)
        ]
        return table_of("time slot value", rows)

    def _last_points(self, times: np.ndarray, series: np.ndarray, values: np.ndarray, types: np.ndarray) -> Table:
        paths = series.tolist()
        devices = self._device_numbers([path[:-3] for path in paths])
        slots = np.array([path[-1] for path in paths], np.int64) - ord("0")
        kinds = self.fleet.types[devices, slots]
        parsed = np.array([WORD_VALUES.get(value, value) for value in values.tolist()], object).astype(float)
        is_word = np.array([value in WORD_VALUES for value in values.tolist()], bool)
        type_names = np.array([name.encode() for name in TYPE_NAMES], object)
        parsed[(types != type_names[kinds]) | (is_word != np.isin(kinds, (BOOLEAN, TEXT)))] = np.nan  # never equal
        return {"device": devices, "slot": slots, "time": times, "value": parsed}


class ApacheClient(TreeClient):
    def compact(self) -> None:
        """Do nothing: IoTDB 2.0 has no statement that starts a compaction."""

    def is_compacting(self) -> bool:
        return False


class LineClient(HttpClient):
    """A client that writes line protocol over HTTP."""

    consistent = probed = False

    def __init__(self, fleet: Fleet, port: int, timeout_s: float) -> None:
        super().__init__(port, timeout_s)
        self.fleet, self.timeout_s = fleet, timeout_s
        self.keys = np.array([[f",{name}=".encode() for name in names] for names in fleet.names], object)

    def prepare(self) -> None:
        """Do nothing: the first lines create the schema."""

    def encode(self, batch: Batch) -> bytes:
        fleet = self.fleet
        keys = np.where(fleet.sent[batch.ticks, batch.devices], self.keys[fleet.model[batch.devices]], b"")
        fields = np.stack([keys, encoded_cells(fleet, batch, line_cell)], axis=2).reshape(len(keys), -1)
        rows = zip(
            batch.devices.tolist(), fields.tolist(), fleet.times[batch.ticks, batch.devices].tolist(), strict=True
        )
        return b"".join(b"fleet,device=d%d %s %d\n" % (device, b"".join(row)[1:], when) for device, row, when in rows)

    def write(self, lines: bytes) -> None:
        self.request("/write", lines, precision="ms")

    def flush(self) -> None:
        """Do nothing: these databases offer no flush beyond what `publish` requests."""

    def compact(self) -> None:
        """Start a compaction if the database offers a way to do so."""

    def is_compacting(self) -> bool:
        return False


class InfluxClient(LineClient):
    """A client of this server's line protocol route."""

    headers: ClassVar[dict[str, str]] = {"Authorization": AUTHORIZATION}

    def write(self, lines: bytes) -> None:
        self.request("/write", lines, db="fleet", precision="ms")


class VictoriaClient(LineClient):
    def publish(self) -> None:
        self.request("/internal/force_flush")

    def compact(self) -> None:
        self.request("/internal/force_merge")

    def is_compacting(self) -> bool:
        return re.search(rb"(?m)^vm_active_(?:force_)?merges\S* [1-9]", self.request("/metrics")) is not None

    def run(self, query: Query) -> bytes:
        metric, everything = f"fleet_s{query.slot}", '{__name__=~"fleet_.."}'
        begin, end, span = query.begin / 1_000, query.end / 1_000, f"[{query.end - query.begin}ms]"
        if query.kind == "history":
            selector = {"match[]": f'{{device="d{query.devices[0]}"}}'}
            return self.request("/api/v1/export", start=begin, end=end, **selector)
        instant = {
            "last": f"last_over_time({everything}{span})",
            "count": f"sum(count_over_time({everything}{span}))",
            "top10": f"topk(10, avg_over_time({metric}{span}))",
        }
        if query.kind in instant:
            return self.request("/api/v1/query", query=instant[query.kind], time=end, nocache=1)
        devices = "|".join(f"d{device}" for device in query.devices)
        expression = {
            "threshold": f"last_over_time({metric}[{TICK_MS}ms]) > {query.threshold}",
            "hourly": f"avg_over_time({metric}[1h])",
            "max8": f'max(max_over_time({metric}{{device=~"{devices}"}}[1m]))',
        }[query.kind]
        step = self._step_ms(query) // 1_000
        steps = -((query.begin - query.end) // self._step_ms(query))
        bounds = {"start": begin + step, "end": begin + steps * step + 0.5}  # a window has the time of its end
        return self.request("/api/v1/query_range", query=expression, step=step, nocache=1, **bounds)

    @staticmethod
    def _step_ms(query: Query) -> int:
        return TICK_MS if query.kind == "threshold" else query.window_ms

    def decode(self, query: Query, content: bytes) -> Table:
        if query.kind == "history":
            rows = [
                (when, int(series["metric"]["__name__"][-1]), value)
                for series in map(json.loads, content.splitlines())
                for when, value in zip(series["timestamps"], series["values"], strict=True)
            ]
            return table_of("time slot value", rows)
        rows = [
            (int(labels.get("device", "d0")[1:]), int(labels.get("__name__", "0")[-1]), 1_000 * when, float(value))
            for series in json.loads(content)["data"]["result"]
            for labels in [series["metric"]]
            for when, value in series.get("values") or [series["value"]]
        ]
        if query.kind == "top10":
            rows.sort(key=lambda row: -row[-1])
        table = table_of("device slot end value", rows)
        if query.kind == "threshold":
            table["tick"] = (table["end"] - self.fleet.start_ms) // TICK_MS
        elif query.kind in ("hourly", "max8"):
            table["window"] = np.rint((table["end"] - query.begin) / query.window_ms) - 1
        return table


class QuestClient(LineClient):
    def _rows(self, sql: str) -> bytes:
        return self.request("/exec", query=sql)

    def publish(self) -> None:
        """Wait until the write-ahead log is applied."""
        rows, deadline = np.count_nonzero(self.fleet.stored.any(axis=2)), time.monotonic() + self.timeout_s
        while json.loads(self._rows("SELECT count() FROM fleet"))["dataset"][0][0] < rows:
            if time.monotonic() > deadline:
                raise RequestFailed(f"acknowledged rows are not visible after {self.timeout_s} s")
            time.sleep(POLL_S)

    def _columns(self) -> list[str]:
        return sorted({name for names in self.fleet.names for name in names})

    def run(self, query: Query) -> bytes:
        name, columns, millis = f"s{query.slot}", self._columns(), "cast(timestamp AS long) / 1000"
        source = f"FROM fleet WHERE timestamp >= {1_000 * query.begin} AND timestamp < {1_000 * query.end}"
        devices = [f"'d{device}'" for device in query.devices]
        if query.kind in ("hourly", "max8"):
            window = f"({millis} - {query.begin}) / {query.window_ms}"
            if query.kind == "hourly":
                return self._rows(f"SELECT device, {window}, avg({name}) {source}")
            return self._rows(f"SELECT {window}, max({name}) {source} AND device IN ({', '.join(devices)})")
        last = f"SELECT device, {', '.join(columns)} {source} LATEST ON timestamp PARTITION BY device"
        if self.fleet.untidy:
            last = f"SELECT device, {', '.join(f'last_not_null({column})' for column in columns)} {source}"
        statements = {
            "last": last,
            "count": f"SELECT {' + '.join(f'count({column})' for column in columns)} {source}",
            "threshold": f"SELECT device, {millis}, {name} {source} AND {name} > {query.threshold}",
            "top10": f"SELECT device, avg({name}) mean {source} AND {name} IS NOT NULL ORDER BY mean DESC LIMIT 10",
            "history": f"SELECT {millis}, {', '.join(columns)} {source} AND device = {devices[0]}",
        }
        return self._rows(statements[query.kind])

    def decode(self, query: Query, content: bytes) -> Table:
        rows = json.loads(content)["dataset"]
        if query.kind in ("last", "threshold", "hourly", "top10"):
            rows = [(int(device[1:]), *cells) for device, *cells in rows]
        if query.kind in ("last", "history"):
            slots = [int(name[-1]) for name in self._columns()]
            rows = [(key, *cell) for key, *cells in rows for cell in zip(slots, cells, strict=True)]
        names = {
            "last": "device slot value",
            "count": "value",
            "threshold": "device time value",
            "hourly": "device window value",
            "top10": "device value",
            "history": "time slot value",
            "max8": "window value",
        }
        return table_of(names[query.kind], rows)
