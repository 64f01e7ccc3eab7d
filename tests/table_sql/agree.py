"""Random table queries must give the same rows with pushdown on and off, on one node and on four, and through views.

    python -m tests.table_sql.agree [--queries N] [--seed S]

The reference is the same query without pushdown over the rows in memory. One node has the default thresholds, and the
seed draws those of the others. The last line of output is a JSON object.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from datetime import date
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np

from iotdb_cluster.cli.client.connection import RequestRefused, ServerConnection
from iotdb_cluster.rpc.codec.idl import client
from tests.simulator.thresholds import draw_thresholds
from tests.support.memory_tables import MemoryTables
from tests.support.processes import Processes
from tests.support.tsblocks import TsBlockReader
from tests.support.tuned_nodes import tuned
from tests.table_sql.combined_queries import CombinedQueries
from tests.table_sql.random_queries import COLUMNS, HOUR, Queries, random_rows, same_rows
from tests.table_sql.view_queries import with_views

QUERIES_PER_DATABASE = 200
RESPONSE_TIMEOUT_S = 240
ZONE = "Europe/Berlin"


class TableClient:
    """A minimal table-model client that raises `RequestRefused` for a failed request."""

    def __init__(
        self, port: int, database: str | None = None, zone: str = ZONE, user: str = "root", password: str = "root"
    ) -> None:
        self.connection = ServerConnection("127.0.0.1", port)
        self.connection.socket.settimeout(RESPONSE_TIMEOUT_S)
        settings = {"version": "V_1_0", "sql_dialect": "table", **({"db": database} if database else {})}
        login = client().TSOpenSessionReq(2, zoneId=zone, username=user, password=password, configuration=settings)
        self.session = self.call("openSession", login).sessionId

    def call(self, method: str, request: Any) -> Any:
        response = self.connection.call(method, request)
        status = getattr(response, "status", response)
        if status.code not in (200, 400):
            raise RequestRefused(status.code, status.message)
        return response

    def start(self, text: str, rows: int = 10_000, timeout_ms: int = 0) -> Any:
        return self.call("executeStatementV2", client().TSExecuteStatementReq(self.session, text, 1, rows, timeout_ms))

    def fetch(self, query_id: int, rows: int = 10_000) -> Any:
        return self.call("fetchResultsV2", client().TSFetchResultsReq(self.session, "", rows, query_id, True))

    def query(self, text: str, fetch_rows: int = 10_000) -> tuple[list[str], list[tuple]]:
        """Return the header as "name:TYPE" and all rows."""
        first = response = self.start(text, fetch_rows)
        rows = []
        while True:
            for block in response.queryResult or ():
                rows += zip(*TsBlockReader(block).block()[2], strict=True)
            if not response.moreData:
                break
            response = self.fetch(first.queryId, fetch_rows)
        self.call("closeOperation", client().TSCloseOperationReq(self.session, first.queryId, 1))
        header = [f"{name}:{kind}" for name, kind in zip(first.columns or (), first.dataTypeList or (), strict=True)]
        return header, [
            tuple(cell.decode(errors="surrogateescape") if isinstance(cell, bytes) else cell for cell in row)
            for row in rows
        ]

    def define_view(self, name: str, query: str) -> bool:
        """Create or replace a view. Return False if its query is refused."""
        try:
            self.start(f"CREATE OR REPLACE VIEW {name} AS {query}")
        except RequestRefused:
            return False
        return True

    def insert_doubles(
        self, table: str, devices: Sequence[str], times: np.ndarray, fields: dict[str, np.ndarray]
    ) -> None:
        """Write a tablet with a tag `device`; each device has all these times, and `fields` are device by device."""
        tags = b"".join((len(name).to_bytes(4, "big") + name.encode()) * len(times) for name in devices)
        request = client().TSInsertTabletReq(
            self.session,
            table,
            ["device", *fields],
            tags + b"".join(values.astype(">f8").tobytes() for values in fields.values()),
            np.tile(times, len(devices)).astype(">i8").tobytes(),
            [11] + [4] * len(fields),
            len(devices) * len(times),
            writeToTable=True,
            columnCategories=[0] + [1] * len(fields),
        )
        self.call("insertTablet", request)

    def close(self) -> None:
        self.connection.abandon()


def literal(value: object) -> str:
    if isinstance(value, str | date):
        return "'" + str(value).replace("'", "''") + "'"
    return "null" if value is None else str(value)


def table_script(table: str, rows: list[tuple]) -> tuple[list[str], list[tuple]]:
    """Return statements that write rows with a flush and a delete in between, and the rows that remain."""
    names = ", ".join(["time", *(column.split()[0] for column in COLUMNS.split(","))])
    early, late = rows[: len(rows) // 2], rows[len(rows) // 2 :]
    low, high = early[0][0], early[0][0] + 200 * HOUR
    inserts = [
        f"INSERT INTO {table}({names}) VALUES " + ", ".join(f"({', '.join(map(literal, row))})" for row in part)
        for part in (early, late)
    ]
    delete = f"DELETE FROM {table} WHERE time >= {low} AND time <= {high}"
    script = [f"CREATE TABLE {table} ({COLUMNS})", inserts[0], "FLUSH", delete, inserts[1]]
    return script, [row for row in early if not low <= row[0] <= high] + late


def load(rng: random.Random, database: str, writers: Sequence[TableClient]) -> MemoryTables:
    """Write the same rows to each cluster, in random order."""
    model, script = MemoryTables(), [f"CREATE DATABASE {database}", f"USE {database}"]
    for table, count in (("m", 240), ("n", 60)):
        statements, rows = table_script(table, random_rows(rng, count))
        script += statements
        model.create(table, COLUMNS, rows)
    for writer in writers:
        for statement in script:
            writer.start(statement)
    return model


def run(clusters: Sequence[Sequence[int]], count: int, seed: int) -> str:
    """Run the queries on clusters with these ports; return the first difference, or ""."""
    rng = random.Random(seed)
    for first in range(0, count, QUERIES_PER_DATABASE):
        database = f"agree_{seed}_{first}"
        with ExitStack() as stack:
            sessions = [
                [stack.enter_context(closing(TableClient(port, database))) for port in ports] for ports in clusters
            ]
            model = load(rng, database, [nodes[0] for nodes in sessions])
            generators = Queries(rng), Queries(rng), CombinedQueries(rng)
            for _ in range(min(QUERIES_PER_DATABASE, count - first)):
                text = rng.choice(generators).query()
                header, rows = model.query(text, zone=ZoneInfo(ZONE), pushdown=False)
                for nodes in sessions:
                    forms = [text, f"{text} /*+ NO_PUSHDOWN */"]
                    if (view_rng := random.Random(text)).random() < 1 / 3:
                        forms.append(with_views(view_rng, text, nodes[0].define_view))
                    for form in forms:
                        result = rng.choice(nodes).query(form, rng.choice((50, 10_000)))
                        if result[0] != header or not same_rows(result[1], rows):
                            return f"{len(nodes)} nodes: {text}\nas {form}\nexpected {header} {rows}\ngot {result}"
            for nodes in sessions:
                nodes[0].start(f"DROP DATABASE {database}")
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queries", type=int, default=2_000)
    parser.add_argument("--seed", type=int, default=1)
    options, began = parser.parse_args(), time.monotonic()
    with (
        tempfile.TemporaryDirectory() as scratch,
        Processes(Path(scratch) / "one", 1, 1) as single,
        tuned(Processes(Path(scratch) / "tuned", 1, 1), draw_thresholds(options.seed, share=0.6)) as tuned_single,
        tuned(Processes(Path(scratch) / "four", 4, 2), draw_thresholds(f"four/{options.seed}")) as four,
    ):
        difference = run([single.ports, tuned_single.ports, four.ports], options.queries, options.seed)
    if difference:
        print(difference)
    figures = {"target": "agree-tables", "ok": not difference, "queries": options.queries, "seed": options.seed}
    print(json.dumps({**figures, "seconds": round(time.monotonic() - began, 1)}))
    return 1 if difference else 0


if __name__ == "__main__":
    sys.exit(main())
