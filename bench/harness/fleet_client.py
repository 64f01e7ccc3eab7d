"""Writes and queries a generated fleet in the tree model."""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np

from bench.harness.fleet import (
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
from bench.harness.thrift import BOOLEAN, TEXT, THRIFT, ResultSet, Session, encode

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


def table_of(names: str, rows: list[Any]) -> Table:
    """Build a table from tuples, without the rows whose value is null."""
    columns = names.split()
    cells = np.array(rows, float).reshape(-1, len(columns))
    return without_nulls(dict(zip(columns, cells.T, strict=True)))


def without_nulls(table: Table) -> Table:
    valid = ~np.isnan(table["value"])
    return {name: cells[valid] for name, cells in table.items()}


class TreeClient:
    """One connection that uses insertRecords and tree SQL."""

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
