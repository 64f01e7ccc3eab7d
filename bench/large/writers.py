"""Writes generated rows to a table, or to the tree with a path level for each tag."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from bench.harness.encoding import tag_column, tree_tablets
from bench.harness.launcher import Server
from bench.harness.thrift import DOUBLE, FIELD, STRING, TAG, THRIFT, Session
from bench.large import data
from bench.large.data import Rows, Table, device_name

TIMEOUT_S = 1_800
TREE_TICKS_MIN = 28
TREE_BATCH_ROWS = 360_000


def _text_cells(texts: list[str]) -> list[bytes]:
    return [len(text).to_bytes(4) + text.encode() for text in texts]


def _tag_values(table: Table) -> dict[str, list[str]]:
    devices = range(table.devices)
    return {"site": list(map(table.site_name, devices)), "device": list(map(device_name, devices))}


def _null_bitmap(nulls: np.ndarray | None) -> bytes:
    if nulls is None:
        return b"\0"
    return b"\1" + np.packbits(np.append(nulls, False), bitorder="little").tobytes()


class TableWriter:
    """A table session that creates the table `t` and sends tablets. Tags are encoded once, not for each request."""

    def __init__(self, server: Server, table: Table) -> None:
        self._table = table
        self._tags = {name: np.array(_text_cells(values)) for name, values in _tag_values(table).items()}
        self._messages = pa.array(_text_cells(data.MESSAGES))
        self.session = Session(server.ports[0], TIMEOUT_S)
        columns = ["site TAG", "device TAG", *(f"{field} DOUBLE" for field in table.fields)]
        if table.is_untidy:
            columns.append("message STRING")
        self.session.execute("SET SQL_DIALECT = TABLE")
        self.session.execute(f"CREATE DATABASE IF NOT EXISTS {table.database}")
        self.session.execute(f"USE {table.database}")
        self.session.execute(f"CREATE TABLE IF NOT EXISTS t ({', '.join(columns)})")

    def close(self) -> None:
        self.session.close()

    def write(self, numbers: range) -> int:
        """Send these rows in order of arrival, and return the number of points."""
        return sum(self._send(data.generate(self._table, batch)) for batch in data.arrivals(self._table, numbers))

    def write_days(self, first_day: int) -> int:
        """Send and correct all rows from this day on, and return the number of points."""
        points = self.write(self._table.row_numbers(first_day))
        self.correct(first_day)
        return points

    def correct(self, first_day: int) -> None:
        """Apply the corrections from this day on."""
        table = self._table
        for ticks in table.corrected_ticks(first_day):
            first_ms, end_ms = table.times(np.array([ticks.start, ticks.stop]))
            where = f"WHERE time >= {first_ms} AND time < {end_ms} AND device ="
            self.session.execute(f"UPDATE t SET f1 = f1 + 1 {where} '{device_name(data.UPDATED_DEVICE)}'")
            self.session.execute(f"DELETE FROM t {where} '{device_name(data.DELETED_DEVICE)}'")
            rows = data.generate(table, np.array(ticks) * table.devices + data.OVERWRITTEN_DEVICE)
            rows.values["f2"][:] = data.OVERWRITTEN_VALUE
            self._send(rows)

    def _send(self, rows: Rows) -> int:
        names = [*self._tags, *rows.values]
        types = [STRING] * len(self._tags) + [DOUBLE] * len(rows.values)
        cells = [encoded.take(rows.devices) for encoded in self._tags.values()]
        cells += [values.astype(">f8") for values in rows.values.values()]
        if rows.messages is not None:
            texts = self._messages.take(rows.messages)
            names.append("message")
            types.append(STRING)
            cells.append(texts.buffers()[2][: texts.total_values_length])
        if rows.nulls:
            cells += [_null_bitmap(rows.nulls.get(name)) for name in names]
        times = rows.times.astype(">i8").tobytes()
        request = THRIFT.TSInsertTabletReq(self.session.id, "t", names, b"".join(cells), times, types, len(rows.times))
        request.writeToTable = True
        request.columnCategories = [TAG if name in self._tags else FIELD for name in names]
        self.session.call("insertTablet", request)
        return rows.points


class TreeWriter:
    """A tree session that sends a tidy table's rows period by period, with a tablet for each device."""

    def __init__(self, server: Server, table: Table) -> None:
        self._table = table
        self.session = Session(server.ports[0], TIMEOUT_S)

    def close(self) -> None:
        self.session.close()

    def write_days(self, first_day: int) -> int:
        """Send all rows from this day on, and return the number of points."""
        table = self._table
        numbers = table.row_numbers(first_day)
        tag_values = _tag_values(table)
        batch_rows = table.devices * max(TREE_TICKS_MIN, TREE_BATCH_ROWS // table.devices)
        for first in numbers[::batch_rows]:
            rows = data.generate(table, np.arange(first, min(first + batch_rows, numbers.stop)))
            tags = {name: tag_column(values, rows.devices) for name, values in tag_values.items()}
            columns = pa.table({"time": rows.times, **tags, **rows.values})
            for request in tree_tablets(self.session.id, table.database, columns):
                self.session.call("insertTablets", request)
        return len(numbers) * table.field_count
