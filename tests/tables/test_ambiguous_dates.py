"""A miswritten date is refused by DELETE, SELECT and INSERT, while numbers remain valid timestamps."""

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.parsing.parser import parse_condition, parse_statement
from iotdb_cluster.tables.statements import CellKind
from iotdb_cluster.tables.writes.deletes import deleted_ranges
from iotdb_cluster.tables.writes.inserts import literal_rows
from tests.support.memory_tables import MemoryTables

CONTEXT = ParseContext()
DAY = 86_400_000
# fmt: off
MISWRITTEN = [
    "2099-04", "2099-12", "2099-4", "2099 - 04", "2099-04 + 1d", "04-2099", "1-4-2099", "31-12-2099", "99-12-31",
    "2099-1201", "20999-12-31", "2099/04", "1/4/2099", "9999-12", "'20990401'", "'20990401120000'", "'2099-04'",
    "2099 - 12 - 31", "2099-04-011", "1000-1-1",
]
VALID = {
    "2095": 2095, "2099 - 4": 2095, "2000-500": 1500, "1700000000000-10": 1699999999990, "-5": -5, "5000 - 1s": 4000,
    "1970-01-02": DAY, "1970/1/2": DAY, "1970-1-3 - 1d": DAY, "'1970-01-02'": DAY, "1970-01-02T00:00:00-10ms": DAY - 10,
    "1970-01-02T02:00:00+02:00": DAY, "1970-01-02T00:00:00 + 10": DAY + 10, "20990401": 20990401,
    "1970-01-02T02:00:00+02": DAY, "1970-01-01T18:30-0530": DAY, "'1970-01-02 01:00:00.000+01'": DAY,
}
# fmt: on


@pytest.fixture
def db() -> MemoryTables:
    times = sorted({time + step for time in VALID.values() for step in (-1, 0, 1)})
    return MemoryTables().create("t", "v INT32", [(time, 1) for time in times])


def deleted(db: MemoryTables, condition):
    return list(deleted_ranges(db.tables["t"], parse_condition(condition, CONTEXT), CONTEXT))


def inserted(db: MemoryTables, time):
    table, insert = db.tables["t"], parse_statement(f"INSERT INTO t VALUES ({time}, 1)", CONTEXT, "db")
    evaluated = {
        (CellKind.EXPRESSION, text): (CellKind.NUMBER, str(db.query(f"SELECT {text}")[1][0][0]))
        for text in insert.expressions
    }
    return literal_rows(table, table.columns, insert.rows, evaluated, CONTEXT)[0].times.tolist()


@pytest.mark.parametrize("time", MISWRITTEN)
def test_malformed_date_is_rejected_by_select_insert_and_delete(db: MemoryTables, time):
    for condition in (f"time > {time}", f"{time} < time", f"time BETWEEN {time} AND now()", f"time IN (1, {time})"):
        with pytest.raises(CallerError):
            deleted(db, condition)
        with pytest.raises(CallerError):
            db.query(f"SELECT * FROM t WHERE {condition}")
    with pytest.raises(CallerError):
        inserted(db, time)


@pytest.mark.parametrize("time", VALID)
def test_select_insert_and_delete_parse_time_literal_alike(db: MemoryTables, time):
    assert deleted(db, f"time >= {time}") == [(VALID[time], INT64_MAX)]
    assert inserted(db, time) == [VALID[time]]
    assert db.query(f"SELECT time FROM t WHERE time = {time}")[1] == [(VALID[time],)]
