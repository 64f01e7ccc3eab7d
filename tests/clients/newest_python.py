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
DATABASE = "root.newest"
ROWS = 12_000  # more than one fetch

failures: list[str] = []
checks = 0


def check(label: str, expected: object, run: Callable[[], object]) -> None:
    """Record a failure unless `run` returns the expected value. An exception is compared as text."""
    global checks
    checks += 1
    try:
        actual = run()
    except Exception as error:
        actual = f"{type(error).__name__}: {error}"
    if expected != actual and not (isinstance(expected, str) and str(actual).startswith(expected)):
        failures.append(f"MISMATCH {label}\n  expected {str(expected)[:900]}\n  seen     {str(actual)[:900]}")


def rows(result: Any) -> list[list[Any]]:
    """Return the rows of a result, each starting with its timestamp if it has one."""
    timed, records = result.get_column_names()[:1] == ["Time"], []
    while result.has_next():
        record = result.next()
        cells = [None if field.is_null() else field.get_string_value() for field in record.get_fields()]
        records.append([record.get_timestamp(), *cells] if timed else cells)
    result.close_operation_handle()
    return records


def check_schema(session: Session) -> None:
    check("database", 0, lambda: session.set_storage_group(DATABASE))
    check("database twice", "StatementExecutionException: 501: ", lambda: session.set_storage_group(DATABASE))
    series = (f"{DATABASE}.s.v", T.FLOAT, TSEncoding.GORILLA, Compressor.LZ4)
    check("series", 0, lambda: session.create_time_series(*series))
    check("series twice", "StatementExecutionException: 503: ", lambda: session.create_time_series(*series))
    paths, plain, lz4 = [f"{DATABASE}.s.m1", f"{DATABASE}.s.m2"], [TSEncoding.PLAIN] * 2, [Compressor.LZ4] * 2
    check("several", 0, lambda: session.create_multi_time_series(paths, [T.TEXT, T.INT64], plain, lz4))
    aligned = (f"{DATABASE}.al", ["x", "y"], [T.INT32, T.TEXT], plain, lz4)
    check("aligned", 0, lambda: session.create_aligned_time_series(*aligned))
    check("exists", True, lambda: session.check_time_series_exists(f"{DATABASE}.s.v"))
    check("exists not", False, lambda: session.check_time_series_exists(f"{DATABASE}.s.none"))


def check_inserts(session: Session) -> None:
    d, names, types, values = f"{DATABASE}.d1", NAMES, TYPES, VALUES
    check("record", 0, lambda: session.insert_record(d, 1, names, types, values))
    devices = [d, f"{DATABASE}.d3"]
    check("records", 0, lambda: session.insert_records(devices, [2, 3], [names] * 2, [types] * 2, [values] * 2))
    check("one device", 0, lambda: session.insert_records_of_one_device(d, [3], [names], [types], [values]))
    check("strings", 0, lambda: session.insert_str_record(f"{DATABASE}.d2", 5, ["b", "t"], ["true", "'abc'"]))
    strings = ([6, 7], [["b"], ["t"]], [["false"], ["'x'"]])
    check("strings of one device", 0, lambda: session.insert_string_records_of_one_device(f"{DATABASE}.d2", *strings))
    tablet = Tablet(f"{DATABASE}.d4", names, types, [values] * ROWS, list(range(ROWS)))
    check("tablet", 0, lambda: session.insert_tablet(tablet))
    tablets = [Tablet(f"{DATABASE}.e{n}", names, types, [values], [n]) for n in range(3)]
    check("tablets", 0, lambda: session.insert_tablets(tablets))
    columns = [np.arange(20, dtype=">i4"), np.arange(20, dtype=">f8") / 2]
    bitmap = BitMap(20)
    bitmap.mark(3)
    arrays = NumpyTablet(
        f"{DATABASE}.n", ["i", "d"], [T.INT32, T.DOUBLE], columns, np.arange(20, dtype=">i8"), [bitmap, BitMap(20)]
    )
    check("tablet of arrays", 0, lambda: session.insert_tablet(arrays))
    new = Tablet(f"{DATABASE}.new", NEW_NAMES, NEW_TYPES, [NEW_VALUES, [None] * 4], [1, 2])
    check("new types", 0, lambda: session.insert_tablet(new))
    check(
        "new types in a record",
        0,
        lambda: session.insert_record(f"{DATABASE}.new", 3, NEW_NAMES, NEW_TYPES, NEW_VALUES),
    )
    check("test", 0, lambda: session.test_insert_record(d, 1, names, types, values))
    wrong = (d, 9, ["b"], [T.INT32], [1])
    check("wrong type", "StatementExecutionException: 507: ", lambda: session.insert_record(*wrong))
    both = ([d] * 2, [9, 10], [["b"], ["i"]], [[T.INT32]] * 2, [[1], [2]])
    check("one wrong record of two", "StatementExecutionException: 507: ", lambda: session.insert_records(*both))


def check_aligned(session: Session) -> None:
    d = f"{DATABASE}.al"
    check("aligned record", 0, lambda: session.insert_aligned_record(d, 1, ["x", "y"], [T.INT32, T.TEXT], [1, "a"]))
    check("aligned records", 0, lambda: session.insert_aligned_records([d], [2], [["x"]], [[T.INT32]], [[2]]))
    arguments = (d, [3], [["x", "y"]], [[T.INT32, T.TEXT]], [[3, "c"]])
    check("aligned one device", 0, lambda: session.insert_aligned_records_of_one_device(*arguments))
    tablet = Tablet(d, ["x", "y"], [T.INT32, T.TEXT], [[4, "d"], [5, None]], [4, 5])
    check("aligned tablet", 0, lambda: session.insert_aligned_tablet(tablet))
    check("aligned strings", 0, lambda: session.insert_aligned_str_record(d, 6, ["x"], ["6"]))
    expected = [[1, "1", "a"], [2, "2", None], [3, "3", "c"], [4, "4", "d"], [5, "5", None], [6, "6", None]]
    check("aligned rows", expected, lambda: rows(session.execute_query_statement(f"SELECT x, y FROM {d}")))


def check_templates(session: Session) -> None:
    """Check the client's deprecated template calls."""
    template = Template("newest", share_time=False)
    template.add_template(MeasurementNode("x", T.FLOAT, TSEncoding.GORILLA, Compressor.LZ4))
    template.add_template(MeasurementNode("y", T.TEXT, TSEncoding.PLAIN, Compressor.LZ4))
    check("template", 0, lambda: session.create_schema_template(template))
    check("templates", True, lambda: "newest" in session.show_all_templates())
    check("its columns", ["x", "y"], lambda: sorted(session.show_measurements_in_template("newest")))
    check("template set", 0, lambda: session.set_schema_template("newest", f"{DATABASE}.tp"))
    check("where it is set", [f"{DATABASE}.tp"], lambda: session.show_paths_template_set_on("newest"))
    check("a device of it", 0, lambda: session.insert_record(f"{DATABASE}.tp", 1, ["x"], [T.FLOAT], [1.5]))
    check("where it is used", [f"{DATABASE}.tp"], lambda: session.show_paths_template_using_on("newest"))
    deactivate = f"DEACTIVATE DEVICE TEMPLATE newest FROM {DATABASE}.tp"
    check("template away", 0, lambda: session.execute_non_query_statement(deactivate))
    check("template unset", 0, lambda: session.unset_schema_template("newest", f"{DATABASE}.tp"))
    check("template dropped", 0, lambda: session.drop_schema_template("newest"))


def check_queries(session: Session) -> None:
    def query(sql: str) -> list[list[Any]]:
        return rows(session.execute_query_statement(sql))

    strings = ["True", "-7", str(1 << 40), "1.5", "-0.1", "漢字"]
    check(
        "rows",
        [[time, *strings] for time in (1, 2, 3)],
        lambda: query(f"SELECT b,i,l,f,d,t FROM {DATABASE}.d1 WHERE time < 9"),
    )
    check(
        "many rows", [[time, *strings] for time in range(ROWS)], lambda: query(f"SELECT b,i,l,f,d,t FROM {DATABASE}.d4")
    )
    check("nulls", [[2, "2"], [4, "4"]], lambda: query(f"SELECT i FROM {DATABASE}.n WHERE time > 1 AND time < 5"))
    new = ["1970-01-01T00:00:00.099+00:00", "2026-12-23", "0xabff", "text"]
    check("new types", [[1, *new], [3, *new]], lambda: query(f"SELECT ts, day, blob, s FROM {DATABASE}.new"))
    check("count", [[str(ROWS), str(ROWS)]], lambda: query(f"SELECT count(i), count(t) FROM {DATABASE}.d4"))
    check("nothing", [], lambda: query(f"SELECT i FROM {DATABASE}.d1 WHERE time > 100"))
    check(
        "frame",
        (ROWS, 7),
        lambda: session.execute_query_statement(f"SELECT b,i,l,f,d,t FROM {DATABASE}.d4").todf().shape,
    )
    check("raw", [[2, "-7"]], lambda: rows(session.execute_raw_data_query([f"{DATABASE}.d1.i"], 2, 3)))
    last = [[10, f"{DATABASE}.d1.i", "2", "INT32"]]
    check("last", last, lambda: rows(session.execute_last_data_query([f"{DATABASE}.d1.i"], 0)))
    check("last by SQL", last, lambda: query(f"SELECT LAST i FROM {DATABASE}.d1"))
    check("databases", [DATABASE], lambda: [row[0] for row in query(f"SHOW DATABASES {DATABASE}")])
    check("devices", [[f"{DATABASE}.al", "true"]], lambda: [row[:2] for row in query(f"SHOW DEVICES {DATABASE}.al")])
    check(
        "series",
        [[f"{DATABASE}.s.v", None, DATABASE, "FLOAT", "GORILLA", "LZ4"]],
        lambda: [r[:6] for r in query(f"SHOW TIMESERIES {DATABASE}.s.v")],
    )
    check(
        "by executeStatement",
        [[1, "-7"]],
        lambda: rows(session.execute_statement(f"SELECT i FROM {DATABASE}.d1 WHERE time = 1")),
    )
    check(
        "update by SQL",
        0,
        lambda: session.execute_non_query_statement(f"INSERT INTO {DATABASE}.d7(time, s) VALUES (1, 2)"),
    )
    check("SQL that is none", "StatementExecutionException: 700: ", lambda: query("SELCT"))


def check_deletes(session: Session) -> None:
    sub = f"INSERT INTO {DATABASE}.s.below(time, deep) VALUES (1, 2)"
    check("deeper series", 0, lambda: session.execute_non_query_statement(sub))
    check("delete a range", 0, lambda: session.delete_data_in_range([f"{DATABASE}.d4.i"], 0, ROWS - 11))
    check(
        "what is left", [["10"]], lambda: rows(session.execute_query_statement(f"SELECT count(i) FROM {DATABASE}.d4"))
    )
    check("delete one level", 0, lambda: session.delete_time_series([f"{DATABASE}.s.*"]))
    check("what is deeper stays", True, lambda: session.check_time_series_exists(f"{DATABASE}.s.below.deep"))
    device = lambda: session.delete_time_series([f"{DATABASE}.s.below"])  # noqa: E731
    check("a device is no series", "StatementExecutionException: 508: ", device)
    check("end", 0, lambda: session.delete_storage_group(DATABASE))


def check_pool_and_dbapi(host: str, port: str) -> None:
    """Check the DB-API and the session pool."""
    pool = SessionPool(PoolConfig(host=host, port=port, user_name="root", password="root"), 2, 3_000)
    session = pool.get_session()
    check("pool", 0, lambda: session.execute_non_query_statement(f"INSERT INTO {DATABASE}.p(time, s) VALUES (1, 2)"))
    pool.put_back(session)
    pool.close()
    connection = connect(host, port, "root", "root")
    cursor = connection.cursor()
    cursor.execute(f"SELECT s FROM {DATABASE}.p")
    check("cursor", [[1, 2.0]], lambda: [list(map(float, row)) for row in cursor.fetchall()])
    cursor.execute(f"DROP DATABASE {DATABASE}")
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
            check("zone", "UTC+8", session.get_time_zone)
            for part in (check_schema, check_inserts, check_aligned, check_templates, check_queries, check_deletes):
                part(session)
            session.close()
            check_pool_and_dbapi(host, port)
    print("\n".join([*failures, f"checks {checks} failures {len(failures)}"]))
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
