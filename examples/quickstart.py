"""A first program with the Python client: creates series, inserts rows in four ways, and queries them.

    sbin/iotdb start
    pip install apache-iotdb
    python examples/quickstart.py

It replaces the database root.quickstart. Works with apache-iotdb 0.12 to 2.0. The exit code is 1 if any step fails.
"""

import argparse
import logging
import sys

try:
    from iotdb.Session import Session
    from iotdb.utils.IoTDBConstants import Compressor, TSDataType, TSEncoding
    from iotdb.utils.Tablet import Tablet
except ImportError as missing:
    sys.exit(f"{missing}: install the Python client first: {sys.executable} -m pip install apache-iotdb")

DATABASE = "root.quickstart"
DEVICE = f"{DATABASE}.wf01.wt01"


def print_table(result) -> int:
    """Print a query result as a table, and return its number of rows."""
    names = result.get_column_names()
    rows = []
    while result.has_next():
        record = result.next()
        cells = [str(field.get_string_value()) for field in record.get_fields()]
        rows.append(([str(record.get_timestamp())] if names[0] == "Time" else []) + cells)
    result.close_operation_handle()
    widths = [max(map(len, column)) for column in zip(names, *rows, strict=True)]
    for row in [names, *rows]:
        print("  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)))
    return len(rows)


def has_database(session: Session) -> bool:
    result = session.execute_query_statement("SHOW STORAGE GROUP")
    names = []
    while result.has_next():
        names.append(result.next().get_fields()[0].get_string_value())
    result.close_operation_handle()
    return DATABASE in names


def require(status: int | None, action: str) -> None:
    """Check the result of a call: old clients return -1 on failure, new ones raise an exception."""
    if status not in (None, 0):
        sys.exit(f"{action} failed with status {status}: see the line above")
    print(f"ok: {action}")


def run(session: Session) -> None:
    if has_database(session) and session.delete_storage_group(DATABASE) not in (None, 0):
        sys.exit(f"cannot delete {DATABASE}, which an earlier run created: see the line above")

    require(session.set_storage_group(DATABASE), f"set storage group {DATABASE}")
    status = session.create_time_series(
        f"{DEVICE}.temperature", TSDataType.FLOAT, TSEncoding.GORILLA, Compressor.SNAPPY
    )
    require(status, "create timeseries temperature")
    status = session.create_multi_time_series(
        [f"{DEVICE}.status", f"{DEVICE}.name"],
        [TSDataType.BOOLEAN, TSDataType.TEXT],
        [TSEncoding.RLE, TSEncoding.PLAIN],
        [Compressor.SNAPPY, Compressor.SNAPPY],
    )
    require(status, "create timeseries status, name")

    measurements = ["temperature", "status", "name"]
    types = [TSDataType.FLOAT, TSDataType.BOOLEAN, TSDataType.TEXT]
    require(session.insert_record(DEVICE, 1, measurements, types, [20.5, True, "first"]), "insert a record")
    status = session.insert_records(
        [DEVICE, DEVICE], [2, 3], [measurements] * 2, [types] * 2, [[20.75, True, "second"], [21.0, False, "third"]]
    )
    require(status, "insert two records")
    rows = [[21.25, False, "fourth"], [21.5, True, "fifth"]]
    require(session.insert_tablet(Tablet(DEVICE, measurements, types, rows, [4, 5])), "insert a tablet of two rows")
    status = session.insert_str_record(DEVICE, 6, measurements, ["21.75", "true", "'sixth'"])
    require(status, "insert a record of strings")

    count = print_table(session.execute_query_statement(f"SELECT * FROM {DEVICE}"))
    print()
    print_table(session.execute_query_statement(f"SELECT count(temperature), avg(temperature) FROM {DEVICE}"))
    print()
    print_table(session.execute_query_statement(f"SELECT LAST * FROM {DEVICE}"))
    if count != 6:
        sys.exit(f"6 rows were inserted and {count} came back")


def shorten_log_record(record: logging.LogRecord) -> bool:
    """Shorten the log records of the 0.12 client, which otherwise prints a traceback for each failure."""
    record.msg, record.args, record.exc_info = f"{record.msg} {record.args or ''}", (), None
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=55560)
    options = parser.parse_args()
    logging.getLogger("IoTDB").addFilter(shorten_log_record)

    session = Session(options.host, options.port, "root", "root")
    try:
        session.open(False)
        run(session)
        session.close()
    except Exception as error:  # each client version has its own exception classes
        sys.exit(f"a request to {options.host}:{options.port} failed: {error}")


if __name__ == "__main__":
    main()
