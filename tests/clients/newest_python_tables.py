"""The stock Python TableSession and its pool against a running server: HOST PORT,PORT,..."""

import datetime
import sys

import numpy as np
from iotdb.table_session import TableSession, TableSessionConfig
from iotdb.table_session_pool import TableSessionPool, TableSessionPoolConfig
from iotdb.utils.exception import StatementExecutionException
from iotdb.utils.IoTDBConstants import TSDataType
from iotdb.utils.NumpyTablet import NumpyTablet
from iotdb.utils.Tablet import ColumnType, Tablet

T, C = TSDataType, ColumnType
ROWS = 12_000  # more than one fetch


def refusal(session: TableSession, tablet: Tablet) -> str:
    try:
        session.insert(tablet)
    except StatementExecutionException as error:
        return str(error)[:3]
    return "accepted"


def main(host: str, ports: list[str]) -> None:
    session = TableSession(TableSessionConfig(node_urls=[f"{host}:{ports[0]}"], time_zone="UTC"))
    session.execute_non_query_statement("CREATE DATABASE py")
    session.execute_non_query_statement("USE py")
    names, types = ["Site", "model", "v", "day", "raw"], [T.STRING, T.STRING, T.INT64, T.DATE, T.BLOB]
    rows = [["a.b", "A1", 1, datetime.date(2026, 1, 2), b"\xff"], [None, None, None, None, None]]
    session.insert(Tablet("M", names, types, rows, [1, 1], [C.TAG, C.ATTRIBUTE, C.FIELD, C.FIELD, C.FIELD]))
    with session.execute_query_statement("SELECT site, model, v, day, raw FROM m ORDER BY site") as result:
        seen = []
        while result.has_next():
            fields = result.next().get_fields()
            seen.append([field.get_object_value(kind) for field, kind in zip(fields, types, strict=True)])
    assert seen == rows, seen
    assert refusal(session, Tablet("m", ["v"], [T.DOUBLE], [[1.5]], [2], [C.FIELD])) == "507"
    assert refusal(session, Tablet("m", ["v"], [T.STRING], [["x"]], [2], [C.TAG])) == "615"

    pool = TableSessionPool(TableSessionPoolConfig(node_urls=[f"{host}:{ports[-1]}"], database="py", max_pool_size=2))
    pooled = pool.get_session()
    columns = [np.array([f"d{row % 100}" for row in range(ROWS)]), np.arange(ROWS, dtype=">i4")]
    times = np.arange(ROWS, dtype=">i8") // 100
    pooled.insert(NumpyTablet("m", ["site", "v"], [T.STRING, T.INT32], columns, times, column_types=[C.TAG, C.FIELD]))
    with pooled.execute_query_statement("SELECT time, site, v FROM m WHERE site LIKE 'd%' ORDER BY v") as result:
        frame = result.todf()
    assert list(frame.columns) == ["time", "site", "v"], frame
    assert frame["v"].tolist() == list(range(ROWS)), frame
    assert frame["site"].tolist() == columns[0].tolist(), frame
    pooled.close()
    pool.close()
    session.execute_non_query_statement("DROP DATABASE py")
    session.close()
    print("tables ok")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2].split(","))
