"""Checks a running server's tree model with the Python client 2.0.11. Arguments: HOST PORT,PORT,...

The expected results are those of Apache IoTDB 2.0. Exits with 0 only if all results match.
"""

import datetime
import logging
import sys
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
from iotdb.dbapi import connect
from iotdb.Session import Session
from iotdb.SessionPool import PoolConfig, SessionPool
from iotdb.template.MeasurementNode import MeasurementNode
from iotdb.template.Template import Template
from iotdb.utils.BitMap import BitMap
from iotdb.utils.IoTDBConstants import Compressor, TSDataType, TSEncoding
from iotdb.utils.NumpyTablet import NumpyTablet
from iotdb.utils.Tablet import Tablet

T = TSDataType
NAMES = ["b", "i", "l", "f", "d", "t"]
TYPES = [T.BOOLEAN, T.INT32, T.INT64, T.FLOAT, T.DOUBLE, T.TEXT]
VALUES: list[Any] = [True, -7, 1 << 40, 1.5, -0.1, "漢字"]
NEW_NAMES = ["ts", "day", "blob", "s"]
NEW_TYPES = [T.TIMESTAMP, T.DATE, T.BLOB, T.STRING]
NEW_VALUES: list[Any] = [99, datetime.date(2026, 12, 23), b"\xab\xff", "text"]
SG = "root.newest"
ROWS = 12_000  # more than one fetch

failures: list[str] = []
checks = 0


def same(what: str, expected: object, run: Callable[[], object]) -> None:
    """Record a failure unless `run` returns the expected value. An exception is compared as text."""
    global checks
    checks += 1
    try:
        seen = run()
    except Exception as error:
        seen = f"{type(error).__name__}: {error}"
    if expected != seen and not (isinstance(expected, str) and str(seen).startswith(expected)):
        failures.append(f"MISMATCH {what}\n  expected {str(expected)[:900]}\n  seen     {str(seen)[:900]}")


def rows(result: Any) -> list[list[Any]]:
    """Return the rows of a result, each starting with its timestamp if it has one."""
    timed, found = result.get_column_names()[:1] == ["Time"], []
    while result.has_next():
        record = result.next()
        cells = [None if field.is_null() else field.get_string_value() for field in record.get_fields()]
        found.append([record.get_timestamp(), *cells] if timed else cells)
    result.close_operation_handle()
    return found


def schema(session: Session) -> None:
    same("database", 0, lambda: session.set_storage_group(SG))
    same("database twice", "StatementExecutionException: 501: ", lambda: session.set_storage_group(SG))
    series = (f"{SG}.s.v", T.FLOAT, TSEncoding.GORILLA, Compressor.LZ4)
    same("series", 0, lambda: session.create_time_series(*series))
    same("series twice", "StatementExecutionException: 503: ", lambda: session.create_time_series(*series))
    paths, plain, lz4 = [f"{SG}.s.m1", f"{SG}.s.m2"], [TSEncoding.PLAIN] * 2, [Compressor.LZ4] * 2
    same("several", 0, lambda: session.create_multi_time_series(paths, [T.TEXT, T.INT64], plain, lz4))
    aligned = (f"{SG}.al", ["x", "y"], [T.INT32, T.TEXT], plain, lz4)
    same("aligned", 0, lambda: session.create_aligned_time_series(*aligned))
    same("exists", True, lambda: session.check_time_series_exists(f"{SG}.s.v"))
    same("exists not", False, lambda: session.check_time_series_exists(f"{SG}.s.none"))


def inserts(session: Session) -> None:
    d, names, types, values = f"{SG}.d1", NAMES, TYPES, VALUES
    same("record", 0, lambda: session.insert_record(d, 1, names, types, values))
    devices = [d, f"{SG}.d3"]
    same("records", 0, lambda: session.insert_records(devices, [2, 3], [names] * 2, [types] * 2, [values] * 2))
    same("one device", 0, lambda: session.insert_records_of_one_device(d, [3], [names], [types], [values]))
    same("strings", 0, lambda: session.insert_str_record(f"{SG}.d2", 5, ["b", "t"], ["true", "'abc'"]))
    texts = ([6, 7], [["b"], ["t"]], [["false"], ["'x'"]])
    same("strings of one device", 0, lambda: session.insert_string_records_of_one_device(f"{SG}.d2", *texts))
    tablet = Tablet(f"{SG}.d4", names, types, [values] * ROWS, list(range(ROWS)))
    same("tablet", 0, lambda: session.insert_tablet(tablet))
    tablets = [Tablet(f"{SG}.e{n}", names, types, [values], [n]) for n in range(3)]
    same("tablets", 0, lambda: session.insert_tablets(tablets))
    columns = [np.arange(20, dtype=">i4"), np.arange(20, dtype=">f8") / 2]
    bitmap = BitMap(20)
    bitmap.mark(3)
    arrays = NumpyTablet(
        f"{SG}.n", ["i", "d"], [T.INT32, T.DOUBLE], columns, np.arange(20, dtype=">i8"), [bitmap, BitMap(20)]
    )
    same("tablet of arrays", 0, lambda: session.insert_tablet(arrays))
    new = Tablet(f"{SG}.new", NEW_NAMES, NEW_TYPES, [NEW_VALUES, [None] * 4], [1, 2])
    same("new types", 0, lambda: session.insert_tablet(new))
    same("new types in a record", 0, lambda: session.insert_record(f"{SG}.new", 3, NEW_NAMES, NEW_TYPES, NEW_VALUES))
    same("test", 0, lambda: session.test_insert_record(d, 1, names, types, values))
    wrong = (d, 9, ["t"], [T.INT32], [1])
    same("wrong type", "StatementExecutionException: 507: ", lambda: session.insert_record(*wrong))
    both = ([d] * 2, [9, 10], [["t"], ["i"]], [[T.INT32]] * 2, [[1], [2]])
    same("one wrong record of two", "StatementExecutionException: 507: ", lambda: session.insert_records(*both))


def aligned(session: Session) -> None:
    d = f"{SG}.al"
    same("aligned record", 0, lambda: session.insert_aligned_record(d, 1, ["x", "y"], [T.INT32, T.TEXT], [1, "a"]))
    same("aligned records", 0, lambda: session.insert_aligned_records([d], [2], [["x"]], [[T.INT32]], [[2]]))
    one = (d, [3], [["x", "y"]], [[T.INT32, T.TEXT]], [[3, "c"]])
    same("aligned one device", 0, lambda: session.insert_aligned_records_of_one_device(*one))
    tablet = Tablet(d, ["x", "y"], [T.INT32, T.TEXT], [[4, "d"], [5, None]], [4, 5])
    same("aligned tablet", 0, lambda: session.insert_aligned_tablet(tablet))
    same("aligned strings", 0, lambda: session.insert_aligned_str_record(d, 6, ["x"], ["6"]))
    expected = [[1, "1", "a"], [2, "2", None], [3, "3", "c"], [4, "4", "d"], [5, "5", None], [6, "6", None]]
    same("aligned rows", expected, lambda: rows(session.execute_query_statement(f"SELECT x, y FROM {d}")))


def templates(session: Session) -> None:
    """Check the client's deprecated template calls."""
    made = Template("newest", share_time=False)
    made.add_template(MeasurementNode("x", T.FLOAT, TSEncoding.GORILLA, Compressor.LZ4))
    made.add_template(MeasurementNode("y", T.TEXT, TSEncoding.PLAIN, Compressor.LZ4))
    same("template", 0, lambda: session.create_schema_template(made))
    same("templates", True, lambda: "newest" in session.show_all_templates())
    same("its columns", ["x", "y"], lambda: sorted(session.show_measurements_in_template("newest")))
    same("template set", 0, lambda: session.set_schema_template("newest", f"{SG}.tp"))
    same("where it is set", [f"{SG}.tp"], lambda: session.show_paths_template_set_on("newest"))
    same("a device of it", 0, lambda: session.insert_record(f"{SG}.tp", 1, ["x"], [T.FLOAT], [1.5]))
    same("where it is used", [f"{SG}.tp"], lambda: session.show_paths_template_using_on("newest"))
    away = f"DEACTIVATE DEVICE TEMPLATE newest FROM {SG}.tp"
    same("template away", 0, lambda: session.execute_non_query_statement(away))
    same("template unset", 0, lambda: session.unset_schema_template("newest", f"{SG}.tp"))
    same("template dropped", 0, lambda: session.drop_schema_template("newest"))


def queries(session: Session) -> None:
    def ask(sql: str) -> list[list[Any]]:
        return rows(session.execute_query_statement(sql))

    texts = ["True", "-7", str(1 << 40), "1.5", "-0.1", "漢字"]
    same("rows", [[time, *texts] for time in (1, 2, 3)], lambda: ask(f"SELECT b,i,l,f,d,t FROM {SG}.d1 WHERE time < 9"))
    same("many rows", [[time, *texts] for time in range(ROWS)], lambda: ask(f"SELECT b,i,l,f,d,t FROM {SG}.d4"))
    same("nulls", [[2, "2"], [4, "4"]], lambda: ask(f"SELECT i FROM {SG}.n WHERE time > 1 AND time < 5"))
    new = ["1970-01-01T00:00:00.099+00:00", "2026-12-23", "0xabff", "text"]
    same("new types", [[1, *new], [3, *new]], lambda: ask(f"SELECT ts, day, blob, s FROM {SG}.new"))
    same("count", [[str(ROWS), str(ROWS)]], lambda: ask(f"SELECT count(i), count(t) FROM {SG}.d4"))
    same("nothing", [], lambda: ask(f"SELECT i FROM {SG}.d1 WHERE time > 100"))
    same("frame", (ROWS, 7), lambda: session.execute_query_statement(f"SELECT b,i,l,f,d,t FROM {SG}.d4").todf().shape)
    same("raw", [[2, "-7"]], lambda: rows(session.execute_raw_data_query([f"{SG}.d1.i"], 2, 3)))
    last = [[10, f"{SG}.d1.i", "2", "INT32"]]
    same("last", last, lambda: rows(session.execute_last_data_query([f"{SG}.d1.i"], 0)))
    same("last by SQL", last, lambda: ask(f"SELECT LAST i FROM {SG}.d1"))
    same("databases", [SG], lambda: [row[0] for row in ask(f"SHOW DATABASES {SG}")])
    same("devices", [[f"{SG}.al", "true"]], lambda: [row[:2] for row in ask(f"SHOW DEVICES {SG}.al")])
    same(
        "series",
        [[f"{SG}.s.v", None, SG, "FLOAT", "GORILLA", "LZ4"]],
        lambda: [r[:6] for r in ask(f"SHOW TIMESERIES {SG}.s.v")],
    )
    same(
        "by executeStatement",
        [[1, "-7"]],
        lambda: rows(session.execute_statement(f"SELECT i FROM {SG}.d1 WHERE time = 1")),
    )
    same("update by SQL", 0, lambda: session.execute_non_query_statement(f"INSERT INTO {SG}.d7(time, s) VALUES (1, 2)"))
    same("SQL that is none", "StatementExecutionException: 700: ", lambda: ask("SELCT"))


def deletes(session: Session) -> None:
    sub = f"INSERT INTO {SG}.s.below(time, deep) VALUES (1, 2)"
    same("deeper series", 0, lambda: session.execute_non_query_statement(sub))
    same("delete a range", 0, lambda: session.delete_data_in_range([f"{SG}.d4.i"], 0, ROWS - 11))
    same("what is left", [["10"]], lambda: rows(session.execute_query_statement(f"SELECT count(i) FROM {SG}.d4")))
    same("delete one level", 0, lambda: session.delete_time_series([f"{SG}.s.*"]))
    same("what is deeper stays", True, lambda: session.check_time_series_exists(f"{SG}.s.below.deep"))
    device = lambda: session.delete_time_series([f"{SG}.s.below"])  # noqa: E731
    same("a device is no series", "StatementExecutionException: 508: ", device)
    same("end", 0, lambda: session.delete_storage_group(SG))


def others(host: str, port: str) -> None:
    """Check the DB-API and the session pool."""
    pool = SessionPool(PoolConfig(host=host, port=port, user_name="root", password="root"), 2, 3_000)
    session = pool.get_session()
    same("pool", 0, lambda: session.execute_non_query_statement(f"INSERT INTO {SG}.p(time, s) VALUES (1, 2)"))
    pool.put_back(session)
    pool.close()
    connection = connect(host, port, "root", "root")
    cursor = connection.cursor()
    cursor.execute(f"SELECT s FROM {SG}.p")
    same("cursor", [[1, 2.0]], lambda: [list(map(float, row)) for row in cursor.fetchall()])
    cursor.execute(f"DROP DATABASE {SG}")
    cursor.close()
    connection.close()


def main() -> int:
    logging.disable(logging.CRITICAL)
    warnings.simplefilter("ignore")
    host, ports = sys.argv[1], sys.argv[2].split(",")
    for compact in (False, True)[: int(sys.argv[3]) if len(sys.argv) > 3 else 2]:
        for port in ports:
            session = Session(host, int(port), "root", "root", zone_id="UTC+8")
            session.open(compact)
            same("zone", "UTC+8", session.get_time_zone)
            for part in (schema, inserts, aligned, templates, queries, deletes):
                part(session)
            session.close()
            others(host, port)
    print("\n".join([*failures, f"checks {checks} failures {len(failures)}"]))
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
