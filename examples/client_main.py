"""A cluster demo: inserts data, runs the same queries through several nodes, and cleans up.

    client_main.py [-i] [-q] [-ds] [-dsg] [-b] [-ip PORT] [-qp PORT,PORT,...]

Without a switch, all five steps run in this order: -i insert, -q query, -ds delete the series, -dsg delete the
databases, -b run a batch. -ip is the port for everything except queries (default 55560). -qp lists the ports to query
(default: -ip and the two ports after it, as in `iotdb start --nodes 3`).

Works with apache-iotdb 0.12 to 2.0. The exit code is 1 if any step fails.
"""

import argparse
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager

try:
    from iotdb.Session import Session
    from iotdb.thrift.rpc.ttypes import TSExecuteBatchStatementReq
    from iotdb.utils.IoTDBConstants import Compressor, TSDataType, TSEncoding
except ImportError as missing:
    sys.exit(f"{missing}: install the Python client first: {sys.executable} -m pip install apache-iotdb")

CITIES = ["root.beijing", "root.shanghai", "root.guangzhou", "root.shenzhen"]
SERIES = [f"{city}.d1.s1" for city in CITIES]
DEVICES = ", ".join(f"{city}.d1" for city in CITIES)
BATCH_DATABASES = [f"root.batch{number}" for number in range(1, 5)]
DAY_MS = 86_400_000
FILLS = [
    ("root.beijing.d1", DAY_MS, "PREVIOUS", "1d"),
    ("root.shanghai.d1", DAY_MS, "LINEAR", "1d, 1d"),
    ("root.guangzhou.d1", DAY_MS * 3 // 2, "PREVIOUS", "1d"),
    ("root.shenzhen.d1", DAY_MS * 3 // 2, "LINEAR", "1d, 1d"),
]


class StepFailed(Exception):
    """The server refused a request."""


def queries(version: str) -> list[str]:
    """Return the demo's queries. The server speaks the SQL dialect of the client's version."""
    everything = "root" if version.startswith("0.12") else "root.**"
    if version.startswith("0."):
        fills = [
            f"SELECT s1 FROM {path} WHERE time = {time} FILL (DOUBLE[{method}, {span}])"
            for path, time, method, span in FILLS
        ]
    else:  # from 1.0, FILL replaces nulls in a result, such as those of windows without points
        fills = [
            f"SELECT last_value(s1) FROM {path} GROUP BY ([0, {time + DAY_MS}), 12h) FILL({method})"
            for path, time, method, _ in FILLS
        ]
    return [
        f"SELECT * FROM {DEVICES}",
        f"SELECT * FROM {DEVICES} WHERE time <= 691200000",
        f"SELECT * FROM {DEVICES} WHERE time >= 391200000 and time <= 691200000",
        f"SELECT * FROM {DEVICES} WHERE s1 <= 0.7",
        *(f"SELECT s1 FROM {city}.d1" for city in CITIES),
        *(f"SELECT {function}(s1) FROM {DEVICES}" for function in ("count", "avg", "sum", "max_value")),
        f"SELECT count(s1) FROM {DEVICES} WHERE time <= 691200000",
        f"SELECT count(s1) FROM {DEVICES} WHERE s1 <= 0.7",
        f"SELECT * FROM {DEVICES} ALIGN BY DEVICE",
        *fills,
        f"SELECT COUNT(*) FROM {DEVICES} GROUP BY ([0, 864000000), 3d, 3d)",
        f"SELECT AVG(*) FROM {DEVICES} WHERE s1 <= 0.7 GROUP BY ([0, 864000000), 3d, 3d)",
        f"SELECT LAST s1 FROM {DEVICES}",
        "SHOW STORAGE GROUP",
        f"SHOW TIMESERIES {everything}",
        f"COUNT TIMESERIES {everything}",
        f"COUNT TIMESERIES {everything} GROUP BY LEVEL=2",
        "SHOW DEVICES",
        f"SHOW TIMESERIES {everything} LIMIT 1 OFFSET 1",
    ]


@contextmanager
def connect(port: int) -> Iterator[Session]:
    session = Session("127.0.0.1", port, "root", "root", fetch_size=1000)
    try:
        session.open(False)
    except Exception as error:
        raise StepFailed(f"cannot connect to port {port}: {error}") from None
    try:
        yield session
    finally:
        session.close()


def require(action: str, status: object) -> None:
    """Check the result of a call: old clients return -1 on failure, new ones raise an exception."""
    if status not in (None, 0):
        raise StepFailed(f"{action}: status {status}")
    print(f"{action}: done")


def select(session: Session, statement: str) -> tuple[list[str], list[list[str]]]:
    """Return the column names and the rows of a query."""
    try:
        result = session.execute_query_statement(statement)
    except TypeError:  # the 0.12 client does not check the status, and fails on the missing columns
        raise StepFailed(f"the server refused {statement}") from None
    names, rows = result.get_column_names(), []
    while result.has_next():
        record = result.next()  # convert it now: new clients reuse its fields for the next row
        time = [record.get_timestamp()] if names[0] == "Time" else []
        rows.append([str(value) for value in (*time, *(field.get_string_value() for field in record.get_fields()))])
    result.close_operation_handle()
    return names, rows


def first_column(session: Session, statement: str) -> list[str]:
    return [row[0] for row in select(session, statement)[1]]


def insert(port: int) -> None:
    with connect(port) as session:
        databases = first_column(session, "SHOW STORAGE GROUP")
        for city, path in zip(CITIES, SERIES, strict=True):
            if city not in databases:
                require(f"set storage group {city}", session.set_storage_group(city))
            if not session.check_time_series_exists(path):
                status = session.create_time_series(path, TSDataType.DOUBLE, TSEncoding.GORILLA, Compressor.SNAPPY)
                require(f"create {path}", status)
        for day in range(10):
            for city in CITIES:
                status = session.insert_str_record(f"{city}.d1", day * DAY_MS, ["s1"], [str(day * 0.1)])
                require(f"insert {city}.d1 at {day * DAY_MS}", status)


def query(ports: list[int]) -> None:
    failed = []
    for port in ports:
        print(f"--- queries through port {port}")
        with connect(port) as session:
            for statement in queries(first_column(session, "SHOW VERSION")[0].strip()):
                print(f"> {statement}")
                try:
                    names, rows = select(session, statement)
                except Exception as error:  # run the remaining queries, then report all failures
                    failed.append(f"  port {port}: {statement}: {error}")
                else:
                    print(*(" | ".join(row) for row in [names, *rows]), sep="\n")
    if failed:
        raise StepFailed("\n".join(["Failed queries:", *failed]))


def delete_series(port: int) -> None:
    with connect(port) as session:
        existing = [path for path in SERIES if session.check_time_series_exists(path)]
        require("delete the four series", session.delete_time_series(existing) if existing else None)


def drop_databases(session: Session, names: list[str], action: str) -> None:
    existing = [name for name in first_column(session, "SHOW STORAGE GROUP") if name in names]
    require(action, session.delete_storage_groups(existing) if existing else None)


def delete_databases(port: int) -> None:
    with connect(port) as session:
        drop_databases(session, CITIES, "delete the four storage groups")


def batch(port: int) -> None:
    with connect(port) as session:
        drop_databases(session, BATCH_DATABASES, "delete what an interrupted batch left")
        statements = [f"SET STORAGE GROUP TO {name}" for name in BATCH_DATABASES]
        # The Python client has no public method for this call.
        client, session_id = session._Session__client, session._Session__session_id
        status = client.executeBatchStatement(TSExecuteBatchStatementReq(session_id, statements))
        require("batch", None if status.code == 200 else status)
        for name in first_column(session, "SHOW STORAGE GROUP"):
            print(f"{name},")
        drop_databases(session, BATCH_DATABASES, "delete the storage groups of the batch")


def shorten_log_record(record: logging.LogRecord) -> bool:
    """Shorten the log records of the 0.12 client, which otherwise prints a traceback for each failure."""
    record.msg, record.args, record.exc_info = f"{record.msg} {record.args or ''}", (), None
    return True


def port_list(text: str) -> list[int]:
    return [int(port) for port in text.split(",")]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for switch in ("i", "q", "ds", "dsg", "b"):
        parser.add_argument(f"-{switch}", action="store_true")
    parser.add_argument("-ip", type=int, default=55560, metavar="PORT")
    parser.add_argument("-qp", type=port_list, metavar="PORT,PORT")
    options = parser.parse_args()
    logging.getLogger("IoTDB").addFilter(shorten_log_record)
    steps = [
        (options.i, insert, options.ip),
        (options.q, query, options.qp or [options.ip + node for node in range(3)]),
        (options.ds, delete_series, options.ip),
        (options.dsg, delete_databases, options.ip),
        (options.b, batch, options.ip),
    ]
    failed = False
    for _, step, ports in [step for step in steps if step[0]] or steps:
        try:
            step(ports)
        except Exception as error:  # each client version has its own exception classes; later steps still clean up
            print(f"step {step.__name__} failed: {error}", file=sys.stderr)
            failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
