"""The node's CPU time for an INSERT with parameters and for the same literals, on each interface."""

import argparse
import base64
import http.client
import json
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count

import psycopg

from bench.harness.launcher import this_server
from bench.harness.peers import free_port
from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_result
from bench.harness.thrift import DOUBLE, INT64, STRING, THRIFT, Session
from bench.requests.grants import START_MS, Request, compare

RATIO_MAX = 2
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
INSERT = "INSERT INTO cold.rooms (time, unit, v, n) VALUES "
Row = tuple[int, str, float, int]


class Writer(ExitStack):
    """Connections that insert `size` new rows with each request."""

    def __init__(self, cluster: Processes, postgres_port: int, size: int, times: Iterator[int]) -> None:
        super().__init__()
        self._size = size
        self._times = times
        self._prepared = INSERT + ", ".join(["(?, ?, ?, ?)"] * size)
        self._session = self.enter_context(closing(Session(cluster.ports[0])))
        self._session.execute("SET SQL_DIALECT = TABLE")
        self._session.execute(f"PREPARE p FROM {self._prepared}")
        self._http = self.enter_context(closing(http.client.HTTPConnection("127.0.0.1", cluster.member(1).web_port)))
        address = f"postgresql://root:root@127.0.0.1:{postgres_port}/cold"
        self._postgres = self.enter_context(psycopg.connect(address, autocommit=True))

    def _rows(self) -> list[Row]:
        return [(time_ms := next(self._times), f"u{row % 100}", time_ms % 997 / 10, row) for row in range(self._size)]

    def _literals(self) -> str:
        return INSERT + ", ".join(map(repr, self._rows()))

    def _execute(self, target: str) -> str:
        return f"EXECUTE {target} USING {', '.join(repr(value) for row in self._rows() for value in row)}"

    def _call(self) -> None:
        data = (4 * self._size).to_bytes(4) + b"".join(
            struct.pack(f">bqbi{len(unit)}sbdbq", INT64, time_ms, STRING, len(unit), unit.encode(), DOUBLE, v, INT64, n)
            for time_ms, unit, v, n in self._rows()
        )
        self._session.call("executePreparedStatement", THRIFT.TSExecutePreparedReq(self._session.id, "p", data))

    def _post(self, sql: str) -> None:
        headers = {
            "Authorization": "Basic " + base64.b64encode(b"root:root").decode(),
            "Content-Type": "application/json",
        }
        self._http.request("POST", "/rest/table/v1/nonQuery", json.dumps({"sql": sql, "database": "cold"}), headers)
        response = json.load(self._http.getresponse())
        assert response["code"] == 200, response

    def _to_postgres(self, marker: str = "", *, prepare: bool = False) -> None:
        rows = [(EPOCH + timedelta(milliseconds=time_ms), *others) for time_ms, *others in self._rows()]
        insert = INSERT.replace("cold.", "")
        if marker:
            text = insert + ", ".join([f"({', '.join([marker] * 4)})"] * self._size)
            self._postgres.execute(text, [value for row in rows for value in row], prepare=prepare)
        else:
            self._postgres.execute(insert + ", ".join(repr((str(row[0]), *row[1:])) for row in rows))

    def cases(self) -> dict[str, tuple[Request, Request]]:
        """Return the requests with literals and with parameters, by label."""
        immediate = partial(self._execute, f"IMMEDIATE '{self._prepared}'")

        def literals() -> None:
            self._session.execute(self._literals())

        return {
            "Thrift call": (literals, self._call),
            "EXECUTE": (literals, lambda: self._session.execute(self._execute("p"))),
            "EXECUTE IMMEDIATE": (literals, lambda: self._session.execute(immediate())),
            "REST": (lambda: self._post(self._literals()), lambda: self._post(immediate())),
            "PostgreSQL text": (self._to_postgres, partial(self._to_postgres, "%t")),
            "PostgreSQL binary": (self._to_postgres, partial(self._to_postgres, "%b")),
            "PostgreSQL prepared": (self._to_postgres, partial(self._to_postgres, "%s", prepare=True)),
        }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[1, 100, 2_000])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--margin", type=float, default=1, help="the factor by which a ratio may miss its target")
    options = parser.parse_args()
    ratio_max = RATIO_MAX * options.margin
    began = time.monotonic()
    port = free_port()
    times = count(START_MS)
    ratios = []
    with (
        this_server(enable_postgres_port="true", postgres_port=port) as server,
        closing(Session(server.ports[0])) as root,
    ):
        assert server.cluster is not None
        root.execute("SET SQL_DIALECT = TABLE")
        root.execute("CREATE DATABASE cold")
        root.execute("CREATE TABLE cold.rooms (unit TAG, v DOUBLE, n INT64)")
        print_heading("CPU ms per INSERT", "literals", "parameters", "ratio")
        for size in options.rows:
            with Writer(server.cluster, port, size, times) as writer:
                for label, requests in writer.cases().items():
                    ratios.append(compare(f"{label}, {size}", server.pids[0], requests, options.rounds, ratio_max))
        _, stored = root.execute(
            "SELECT count(*) AS n FROM cold.rooms WHERE round(v * 10) = CAST(time AS INT64) % 997"
        ).decode()
    missing = next(times) - START_MS - int(stored["n"][0])
    return print_result(
        "bench-parameters",
        began,
        {"ok": max(ratios) <= ratio_max and not missing, "ratio_max": max(ratios), "missing": missing},
    )


if __name__ == "__main__":
    sys.exit(main())
