"""The tidy fleet as one table: relational tablets or line protocol, and SQL of the table model."""

from __future__ import annotations

import struct

import numpy as np

from bench.fleet.clients import InfluxClient, TreeClient, table_of, without_nulls
from bench.fleet.data import SLOTS, Batch, Fleet, Query, Table, numbers
from bench.harness.thrift import DOUBLE, FIELD, STRING, TAG, THRIFT, ResultSet, encode

FIELDS = [f"s{slot}" for slot in range(SLOTS)]


class TableClient(TreeClient):
    probed = False

    def __init__(self, fleet: Fleet, port: int, timeout_s: float) -> None:
        super().__init__(fleet, port, timeout_s)
        columns = ", ".join(f"{name} DOUBLE" for name in FIELDS)
        for text in ("SET SQL_DIALECT = TABLE", "CREATE DATABASE IF NOT EXISTS fleet", "USE fleet"):
            self.session.execute(text)
        self.session.execute(f"CREATE TABLE IF NOT EXISTS fleet (device TAG, {columns})")

    def encode(self, batch: Batch) -> bytes:
        fleet, tags = self.fleet, [b"d%d" % device for device in batch.devices.tolist()]
        values = numbers(fleet.types[batch.devices], fleet.levels[batch.ticks, batch.devices])
        request = THRIFT.TSInsertTabletReq(
            self.session.id,
            "fleet",
            ["device", *FIELDS],
            b"".join(struct.pack(">i", len(tag)) + tag for tag in tags) + values.T.astype(">f8").tobytes(),
            fleet.times[batch.ticks, batch.devices].astype(">i8").tobytes(),
            [STRING] + [DOUBLE] * SLOTS,
            len(tags),
        )
        request.writeToTable, request.columnCategories = True, [TAG] + [FIELD] * SLOTS
        return encode("insertTablet", request)

    def write(self, frame: bytes) -> None:
        self.session.send("insertTablet", frame)

    def latest(self, device: int, after_ms: int) -> list[tuple[int, float]]:
        text = f"SELECT max(time), last(s0) FROM fleet WHERE device = 'd{device}' AND time > {after_ms}"
        times, values = self.session.execute(text).decode()[1].values()
        return [] if np.isnan(values[0]) else [(int(times[0]), float(values[0]))]

    def statement(self, query: Query) -> str:
        name, devices = f"s{query.slot}", ", ".join(f"'d{device}'" for device in query.devices)
        bounded = query.bounded or query.kind in ("hourly", "max8")
        rows = f"FROM fleet WHERE time >= {query.begin}" + (f" AND time < {query.end}" if bounded else "")
        lasts, counts = ", ".join(f"last({s})" for s in FIELDS), " + ".join(f"count({s})" for s in FIELDS)
        return {
            "last": f"SELECT device, max(time), {lasts} {rows} GROUP BY device",
            "count": f"SELECT {counts} {rows}",
            "threshold": f"SELECT device, {name}, time {rows} AND {name} > {query.threshold}",
            "hourly": f"SELECT device, avg({name}), date_bin(1h, time, {query.begin}) {rows} GROUP BY 1, 3",
            "top10": f"SELECT device, avg({name}) {rows} GROUP BY 1 ORDER BY 2 DESC LIMIT 10",
            "history": f"SELECT time, {', '.join(FIELDS)} {rows} AND device = 'd{query.devices[0]}'",
            "max8": f"SELECT date_bin(1m, time, {query.begin}), max({name}) {rows} "
            f"AND device IN ({devices}) GROUP BY 1",
        }[query.kind]

    def decode(self, query: Query, result: ResultSet) -> Table:
        first, *others = result.decode()[1].values()
        if query.kind == "count":
            return {"value": first}
        if query.kind == "history":
            return self._cells(first, dict(zip(FIELDS, others, strict=True)))
        if query.kind == "max8":
            return without_nulls({"window": (first - query.begin) / query.window_ms, "value": others[0]})
        devices = np.array([int(tag[1:]) for tag in first.tolist()], np.int64)
        if query.kind == "last":
            times, *columns = others
            rows = [
                np.column_stack([devices, np.full(len(times), slot), times, columns[slot]]) for slot in range(SLOTS)
            ]
            return table_of("device slot time value", np.concatenate(rows))
        table = {"device": devices, "value": others[0]}
        if query.kind == "threshold":
            table["time"] = others[1]
        if query.kind == "hourly":
            table["window"] = (others[1] - query.begin) / query.window_ms
        return without_nulls(table)


class TableLineClient(TableClient):
    """A table client that writes the same line protocol bodies that VictoriaMetrics gets."""

    def __init__(self, fleet: Fleet, port: int, timeout_s: float, web_port: int) -> None:
        super().__init__(fleet, port, timeout_s)
        self._lines = InfluxClient(fleet, web_port, timeout_s)

    def close(self) -> None:
        self._lines.close()
        super().close()

    def encode(self, batch: Batch) -> bytes:
        return self._lines.encode(batch)

    def write(self, lines: bytes) -> None:
        self._lines.write(lines)
