"""Checks a running cluster with the Python client 0.12, in both Thrift protocols. Arguments: HOST PORT,PORT,...

Exits with 0 only if all results match.
"""

import logging
import sys
from typing import Any

from iotdb.Session import Session
from iotdb.utils.IoTDBConstants import Compressor, TSDataType, TSEncoding
from iotdb.utils.Tablet import Tablet

NAMES = ["b", "i", "l", "f", "d", "t"]
TYPES = [TSDataType.BOOLEAN, TSDataType.INT32, TSDataType.INT64, TSDataType.FLOAT, TSDataType.DOUBLE, TSDataType.TEXT]
VALUES: list[Any] = [True, -7, 1 << 40, 1.5, -0.1, "漢字"]
ROWS = 3_000

failures: list[str] = []
checks = 0


def check(label: str, expected: object, actual: object) -> None:
    global checks
    checks += 1
    if expected != actual:
        failures.append(f"MISMATCH {label}\n  expected {expected}\n  seen     {actual}")


def rows(session: Session, sql: str) -> list[list[Any]]:
    """Run a query and return its rows, each starting with its timestamp."""
    records = []
    result = session.execute_query_statement(sql)
    result.set_fetch_size(700)
    while result.has_next():
        record = result.next()
        cells = [str(field) if field.is_null() else field.get_string_value() for field in record.get_fields()]
        records.append([record.get_timestamp(), *cells])
    result.close_operation_handle()
    return records


def exercise(session: Session) -> None:
    session.delete_storage_group("root.stockpy")
    check("storage group", 0, session.set_storage_group("root.stockpy"))
    check("storage group twice", -1, session.set_storage_group("root.stockpy"))
    status = session.create_time_series("root.stockpy.s.v", TSDataType.FLOAT, TSEncoding.GORILLA, Compressor.SNAPPY)
    check("series", 0, status)
    check("exists", True, session.check_time_series_exists("root.stockpy.s.v"))
    check("exists not", False, session.check_time_series_exists("root.stockpy.s.none"))
    check("record", 0, session.insert_record("root.stockpy.d1", 1, NAMES, TYPES, VALUES))
    strings = session.insert_str_record("root.stockpy.d2", 5, ["b", "t"], ["true", "'abc'"])
    check("string record", 0, strings)
    devices = ["root.stockpy.d1", "root.stockpy.d3"]
    check("records", 0, session.insert_records(devices, [2, 3], [NAMES] * 2, [TYPES] * 2, [VALUES] * 2))
    check("one device", 0, session.insert_records_of_one_device("root.stockpy.d1", [3], [NAMES], [TYPES], [VALUES]))
    tablet = Tablet("root.stockpy.d4", NAMES, TYPES, [VALUES] * ROWS, list(range(ROWS)))
    check("tablet", 0, session.insert_tablet(tablet))
    tablets = [Tablet(f"root.stockpy.e{n}", NAMES, TYPES, [VALUES], [n]) for n in range(3)]
    check("tablets", 0, session.insert_tablets(tablets))
    check("wrong type", -1, session.insert_record("root.stockpy.d1", 9, ["l"], [TSDataType.FLOAT], [1.0]))
    cells = ["True", "-7", str(1 << 40), "1.5", "-0.1", "漢字"]
    check("rows", [[time, *cells] for time in (1, 2, 3)], rows(session, "SELECT b,i,l,f,d,t FROM root.stockpy.d1"))
    check(
        "many rows", [[time, *cells] for time in range(ROWS)], rows(session, "SELECT b,i,l,f,d,t FROM root.stockpy.d4")
    )
    check("strings", [[5, "True", "abc"]], rows(session, "SELECT b, t FROM root.stockpy.d2"))
    check("delete data", 0, session.execute_non_query_statement("DELETE FROM root.stockpy.d4.i WHERE time < 2990"))
    counted = rows(session, "SELECT count(i), count(t) FROM root.stockpy.d4")
    check("count", [["10", str(ROWS)]], [row[1:] for row in counted])
    check("version", [["0.12.5"]], [row[1:] for row in rows(session, "SHOW VERSION")])
    check("delete", 0, session.delete_time_series(["root.stockpy.s.v"]))
    check("end", 0, session.delete_storage_group("root.stockpy"))


def main() -> int:
    logging.disable(logging.CRITICAL)
    host, ports = sys.argv[1], sys.argv[2].split(",")
    for compact in (False, True):
        for port in ports:
            session = Session(host, int(port), "root", "root", zone_id="+0800")
            session.open(compact)
            check("zone", "+0800", session.get_time_zone())  # cached by the client
            exercise(session)
            session.close()
    print("\n".join([*failures, f"checks {checks} failures {len(failures)}"]))
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
