"""The untidy tables on which queries are compared with PostgreSQL. Their times surround clock changes."""

from __future__ import annotations

import math
import random
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

from iotdb_cluster.common.postgres.types import COLUMN_TYPES
from iotdb_cluster.common.value_types import ClientType

ZONES = ("UTC", "America/New_York", "Australia/Lord_Howe")  # the last one changes by half an hour
DEFINITIONS = {
    "readings": "site STRING TAG, meter STRING TAG, model STRING ATTRIBUTE, id INT32, n INT32, total INT64, big INT64, "
    "power DOUBLE, level DOUBLE, odd DOUBLE, temp FLOAT, ratio FLOAT, ok BOOLEAN, note TEXT, digits STRING, "
    "due DATE, seen TIMESTAMP, raw BLOB",
    "events": "meter STRING TAG, event_id INT32, code INT32, message STRING, cost DOUBLE",
}
ANCHORS = (
    *("2024-02-29 23:30", "2024-12-31 23:59", "2025-03-02 08:45", "2025-03-09 07:00", "2025-04-05 15:00"),
    *("2025-06-15 12:00", "2025-10-04 15:30", "2025-11-02 06:00"),
)
ROWS_PER_INSERT = 1_000
_DEVICES = (
    *(("north", "m1", "A-100"), ("north", "m2", None), ("south", "m1", "b_200"), ("south", "M3", "A-100")),
    *((None, "m4", "Ä 3"), ("Zürich", None, "b_200"), ("o'hare", "m_5%", "")),
)
_NOTES = (
    "",
    " ",
    "pump 1",
    "Pump-22 ",
    "p_1",
    "px1",
    "50%",
    "a,b,,c",
    "Größe",
    "日本語",
    "it's",
    "a\\b",
    "two\nlines",
    "e\u0301😀",
)
_ODD = (math.nan, math.inf, -math.inf, 0.0, -0.0, 2.5, -2.5, 0.5, 1e15, 1.5e20, 1e-7, 1.005, 16777217.0)


def make_rows(seed, count=None):
    """Return the rows of each table as dicts, with `count` readings or else about 100.

    `power`, `temp` and `cost` are quarters, so their sums are exact.
    """
    rng = random.Random(seed)

    def timestamp():
        milliseconds = rng.randint(-6, 6) * rng.choice((1, 10_500, 900_000, 1_800_000, 14_400_000, 86_400_000))
        return datetime.fromisoformat(rng.choice(ANCHORS) + "Z") + timedelta(milliseconds=milliseconds)

    def with_nulls(**values):
        return {name: None if rng.random() < 0.15 else value for name, value in values.items()}

    def histories():
        if count is None:
            for device in _DEVICES:
                yield device, {timestamp() for _ in range(2 if device[0] is None else rng.randint(12, 24))}
            return
        devices = [*_DEVICES, *(("east", f"m{number}", "A-100") for number in range(130))]
        for device, length in Counter(rng.choices(devices[: rng.choice((1, 3, 7, 7, 20, 137))], k=count)).items():
            times = set()
            while len(times) < length:
                time = timestamp()
                times.add(time + timedelta(seconds=rng.randrange(length)) if time in times else time)
            yield device, times

    readings, events = [], []
    for (site, meter, model), times in histories():
        for time in sorted(times):
            fields = with_nulls(
                n=rng.randint(-5, 20),
                total=rng.randint(-1_000, 10 ** rng.randint(1, 9)),
                big=rng.choice((2**53 + 1, 2**63 - 1, -(2**62), 7)),
                power=rng.randint(-40, 400) / 4,
                level=round(rng.uniform(-10, 100), rng.randint(0, 4)),
                odd=rng.choice(_ODD),
                temp=rng.randint(-80, 160) / 4,
                ratio=rng.choice((0.1, 0.3, 1.5, -2.675, 1234567.0, 0.00001)),
                ok=rng.random() < 0.6,
                note=rng.choice(_NOTES),
                digits=rng.choice(("1", "007", " 42 ", "-3", "+15")),
                due=date(2025, 1, 31) + timedelta(rng.choice((0, 28, 37, -337, rng.randint(-400, 400)))),
                seen=rng.choice((timestamp(), time + timedelta(milliseconds=1), datetime.fromtimestamp(-1.5, UTC))),
                raw=rng.randbytes(rng.randint(0, 3)),
            )
            readings.append({"time": time, "site": site, "meter": meter, "model": model, "id": len(readings), **fields})
    for row in {row["time"]: row for row in rng.sample(readings, min(20, len(readings)))}.values():
        fields = with_nulls(
            meter=rng.choice((row["meter"], "m9")),
            code=rng.randint(0, 6),
            message=rng.choice(_NOTES),
            cost=rng.randint(0, 90) / 4,
        )
        events.append({"time": row["time"], "event_id": len(events), **fields})
    return {"readings": readings, "events": events}


def _columns(table):
    definitions = map(str.split, DEFINITIONS[table].split(","))
    return {"time": ClientType.TIMESTAMP} | {name: ClientType[kind] for name, kind, *_ in definitions}


def load_postgres(connection, tables):
    """Create the tables in PostgreSQL, and the functions that it lacks."""
    connection.execute(Path(__file__).with_name("equivalents.sql").read_text())
    for table, rows in tables.items():
        columns = _columns(table)
        definitions = ", ".join(f"{name} {COLUMN_TYPES[kind].name}" for name, kind in columns.items())
        connection.execute(f"CREATE TABLE {table} ({definitions})")
        with connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
            for row in rows:
                copy.write_row([row[name] for name in columns])


def table_statements(tables):
    """Yield the statements that create the tables in a table session. Half of the rows are flushed to files."""

    def literal(value):
        if isinstance(value, datetime):
            return value.isoformat(timespec="milliseconds")
        if isinstance(value, bytes):
            return f"X'{value.hex()}'"
        if isinstance(value, float) and not math.isfinite(value):
            value = str(Decimal(value))
        if isinstance(value, str | date):
            return "'" + str(value).replace("'", "''") + "'"
        return "null" if value is None else str(value)

    def inserts(half):
        for table, all_rows in tables.items():
            for start in range(half, len(all_rows), 2 * ROWS_PER_INSERT):
                rows = all_rows[start : start + 2 * ROWS_PER_INSERT : 2]
                values = ", ".join(f"({', '.join(map(literal, row.values()))})" for row in rows)
                yield f"INSERT INTO {table} ({', '.join(rows[0])}) VALUES {values}"

    yield from (f"CREATE TABLE {table} ({DEFINITIONS[table]})" for table in tables)
    yield from inserts(0)
    yield "FLUSH"
    yield from inserts(1)
