"""Writes through a tree and a table session of the newest Python client. Its arguments are NAME HOST:PORT...

Each line of input is a time to write. The response is the number of this writer's rows in each model.
"""

import os
import sys
from typing import Any

from iotdb.Session import Session
from iotdb.table_session import TableSession, TableSessionConfig
from iotdb.utils.IoTDBConstants import TSDataType


def count(session: Any, source: str) -> int:
    with session.execute_query_statement(f"SELECT count(v) FROM {source}") as rows:
        return int(rows.next().get_fields()[0].get_long_value())


def main(name: str, *addresses: str) -> None:
    password = os.environ.get("IOTDB_PASSWORD", "root")
    tree = Session.init_from_node_urls(list(addresses), password=password)
    tree.open()
    tables = TableSession(TableSessionConfig(node_urls=list(addresses), password=password))
    for time in map(int, sys.stdin):
        tree.insert_record(f"root.net.{name}", time, ["v"], [TSDataType.INT32], [1])
        tables.execute_non_query_statement(f"INSERT INTO net.t VALUES ({time}, '{name}', 1)")
        print(count(tree, f"root.net.{name}"), count(tables, f"net.t WHERE writer = '{name}'"), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
