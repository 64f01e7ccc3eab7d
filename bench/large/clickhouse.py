"""ClickHouse's copy of a table, in this process (the package `chdb`) and on one thread.

Rows are generated in SQL, already sorted and corrected. Each INSERT writes one large part with its own range of
devices, so nothing needs to be merged, and no background work counts towards a query.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path

import pyarrow as pa

from bench.large import data
from bench.large.data import DAY_MS, START_MS, Table

PARTITION_MS = 30 * DAY_MS
PART_ROWS_MAX = 16_000_000
SETTINGS = (
    "max_threads = 1, max_insert_threads = 1, use_query_condition_cache = 0, "
    f"min_insert_block_size_rows = {PART_ROWS_MAX}, min_insert_block_size_bytes = 0, "
    "output_format_arrow_compression_method = 'none'"
)


def _rows_sql(table: Table, devices: range, ticks: range) -> str:
    """Return a query that generates the final rows of these devices and ticks, in the order of the table's key."""
    periods = [f"tick BETWEEN {period[0]} AND {period[-1]}" for period in table.corrected_ticks()]
    is_corrected = f"({' OR '.join(periods) or 'false'})"
    origin_ms = START_MS + (table.pause_ms if ticks.start >= table.pause_day * table.ticks_per_day else 0)
    columns = []
    for index, field in enumerate(table.fields):
        noise = f"toUInt32(factor * (shift + {977 * index + 1})) % 8191"
        value = f"(level + {noise} % 50) / 100"
        if table.is_untidy and index:
            if field == "f1":
                value += f" + (number = {data.UPDATED_DEVICE} AND {is_corrected})"
            if field == "f2":
                value = f"if(number = {data.OVERWRITTEN_DEVICE} AND {is_corrected}, {data.OVERWRITTEN_VALUE}, {value})"
            value = f"if({noise} % {data.NULL_EVERY} = 0, NULL, {value})"
        columns.append(f"{value} AS {field}")
    if table.is_untidy:
        position = f"intDiv(tick + number, 16) * (number + 977) % 8191 % {len(data.MESSAGES)}"
        columns.append(f"toLowCardinality({data.MESSAGES}[{position} + 1]) AS message")
    return f"""
        WITH tick * {table.devices} + number AS row_id, row_id % 1000003 % 8191 AS factor, row_id % 65521 AS shift,
            toUInt16(number % 70 * 100 + (tick + number * 11) % 200) AS level
        SELECT toInt64({origin_ms} + tick * {table.interval_ms} + factor * shift % {table.jitter_ms}) AS time,
            site, device, {", ".join(columns)}
        FROM (
            SELECT number, toLowCardinality('m' || leftPad(toString(number), 6, '0')) AS device,
                toLowCardinality('s' || leftPad(toString(intDiv(number * {data.SITES}, {table.devices})), 2, '0'))
                AS site
            FROM numbers({devices.start}, {len(devices)})
        ) ARRAY JOIN range({ticks.start}, {ticks.stop}) AS tick
        WHERE NOT (number = {data.DELETED_DEVICE} AND {is_corrected})
        SETTINGS short_circuit_function_evaluation = 'disable'"""


class ClickHouse:
    """The table `t` in a directory, which is filled at its first use. Raises ValueError if it has another size."""

    def __init__(self, directory: Path, table: Table) -> None:
        from chdb.session import Session  # a run without the peer does not need the package

        self._table = table
        self._results: dict[str, tuple[pa.Table, float]] = {}
        self._session = Session(str(directory))
        self._session.query(f"SET {SETTINGS}")
        if not self.query("EXISTS TABLE t")[0][0][0].as_py():
            self._create()
        rows, last_ms = (column[0].as_py() for column in self.query("SELECT count(), max(time) FROM t")[0].columns)
        if rows != table.stored_rows or not 0 < table.end_ms - last_ms <= table.interval_ms:
            self.close()
            raise ValueError(f"{directory} has a table of another size, with {rows:,} rows")

    def close(self) -> None:
        self._session.close()

    def query(self, sql: str) -> tuple[pa.Table, float]:
        """Return the result and its CPU time in ms. A query runs once, however many results are compared with it."""
        if sql not in self._results:
            before = time.process_time()
            result = self._session.query(sql, "ArrowStream")
            cost_ms = 1_000 * (time.process_time() - before)
            content = result.bytes()
            self._results[sql] = pa.ipc.open_stream(content).read_all() if content else pa.table({}), cost_ms
        return self._results[sql]

    @contextmanager
    def extended(self, longer: Table) -> Iterator[None]:
        """Let queries read a clone of the table that has further days, until the block ends."""
        results = self._results
        self._results = {}
        self._session.query("DROP DATABASE IF EXISTS longer SYNC")
        self._session.query("CREATE DATABASE longer")
        try:
            self._session.query("CREATE TABLE longer.t CLONE AS default.t")
            self._insert("longer.t", longer, self._table.days)
            self._session.query("USE longer")
            yield
        finally:
            self._results = results
            self._session.query("USE default")
            self._session.query("DROP DATABASE longer SYNC")

    def _create(self) -> None:
        before = time.process_time()
        self._session.query("DROP TABLE IF EXISTS incomplete SYNC")
        self._session.query(
            f"CREATE TABLE incomplete ENGINE = MergeTree PARTITION BY intDiv(time, {PARTITION_MS}) "
            "ORDER BY (site, device, time) SETTINGS max_bytes_to_merge_at_max_space_in_pool = 1 "
            f"EMPTY AS {_rows_sql(self._table, range(1), range(1))}"
        )
        self._insert("incomplete", self._table, 0)
        self._session.query("RENAME TABLE incomplete TO t")
        print(f"{self._table.name}: filled ClickHouse in {time.process_time() - before:.1f} s of CPU time", flush=True)

    def _insert(self, name: str, table: Table, first_day: int) -> None:
        for _, group in groupby(range(first_day, table.days), lambda day: (START_MS + day * DAY_MS) // PARTITION_MS):
            days = list(group)
            ticks = range(days[0] * table.ticks_per_day, (days[-1] + 1) * table.ticks_per_day)
            part_devices = max(1, PART_ROWS_MAX // len(ticks))
            for first in range(0, table.devices, part_devices):
                devices = range(first, min(first + part_devices, table.devices))
                self._session.query(f"INSERT INTO {name} {_rows_sql(table, devices, ticks)}")
