"""The interfaces that write to tables. The point `root.DB.TABLE.FIELD` is stored in that field of DB.TABLE."""

from __future__ import annotations

import http.client
import struct
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import V1_0
from iotdb_cluster.rpc.codec.idl import client
from tests.support.write_interfaces import (
    WAIT_S,
    Interface,
    Mqtt,
    Point,
    Reply,
    Target,
    Thrift,
    password_of,
    rows_of,
)


def scope_of(point: Point) -> tuple[str, str]:
    _, database, table = point.device.split(".")
    return database, table


def run(target: Target, *statements: str) -> None:
    with closing(target.admin.open_another(V1_0, tables=True)) as connection:
        for statement in statements:
            connection.execute(statement)


def stored(target: Target, points: Sequence[Point]) -> list[Point]:
    """Return those of the points that a query finds with their value."""
    values = {}
    with closing(target.admin.open_another(V1_0, tables=True)) as connection:
        for device, name in {(point.device, point.name) for point in points}:
            try:
                rows = rows_of(connection, f"SELECT time, {name} FROM {device.removeprefix('root.')}")
            except RequestRefused as error:
                if error.code not in (550, 616):  # the table or the column does not exist
                    raise
                rows = []
            values |= {(f"{device}.{name}", time): value for time, value in rows}
    return [point for point in points if values.get((point.path, point.time)) == point.value]


def define_columns(target: Target, points: Sequence[Point]) -> None:
    """Create what is missing for an interface that only writes to existing columns."""
    database, table = scope_of(points[0])
    columns = {point.name: point.type for point in reversed(points)}
    prefix = f"ALTER TABLE {database}.{table} ADD COLUMN IF NOT EXISTS"
    run(
        target,
        f"CREATE DATABASE IF NOT EXISTS {database}",
        f"CREATE TABLE IF NOT EXISTS {database}.{table} (device TAG)",
        *(f"{prefix} {name} {kind} FIELD" for name, kind in columns.items()),
    )


class LineProtocol(Interface):
    modules = ("server/http/influx_routes.py",)

    def send(self) -> Reply:
        lines = [f"{scope_of(p)[1]} {p.name}={p.text}{'i' * (p.type == 'INT64')} {p.time}" for p in self.points]
        path = f"/api/v2/write?bucket={scope_of(self.points[0])[0]}&precision=ms"
        headers = {"Authorization": f"Token {self.user}:{password_of(self.user)}"}
        try:
            port = self.target.cluster.member(1).web_port
            with closing(http.client.HTTPConnection("127.0.0.1", port, WAIT_S)) as connection:
                connection.request("POST", path, "\n".join(lines), headers)
                status = connection.getresponse().status
        except OSError, http.client.HTTPException:
            return Reply.SEND_AGAIN
        return Reply.STORED if status == 204 else Reply.REJECTED if status < 500 else Reply.SEND_AGAIN


class TableInsert(Thrift):
    modules = ("coordinator/table_queries/inserts.py",)
    tables = True

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        define_columns(target, points)
        super().__init__(target, points, user)

    def request(self) -> tuple[str, Any]:
        statements = [
            f"INSERT INTO {'.'.join(scope_of(p))}(time, {p.name}) VALUES ({p.time}, {p.literal})" for p in self.points
        ]
        return "executeBatchStatement", client().TSExecuteBatchStatementReq(self.connection.session, statements)


class TableTablets(Thrift):
    """A relational tablet for each point. REST passes its tablets to the same entry point."""

    modules = ("server/http/rest/tables.py",)
    tables = True

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        run(target, f"CREATE DATABASE IF NOT EXISTS {scope_of(points[0])[0]}")
        super().__init__(target, points, user)
        self.point = points[0]
        self.connection.execute(f"USE {scope_of(points[0])[0]}")

    def request(self) -> tuple[str, Any]:
        point = self.point
        values = point.packed, struct.pack(">q", point.time), [int(ClientType[point.type])], 1
        request = client().TSInsertTabletReq(self.connection.session, scope_of(point)[1], [point.name], *values)
        request.writeToTable, request.columnCategories = True, [1]
        return "insertTablet", request

    def send(self) -> Reply:
        replies = []
        for point in self.points:
            self.point = point
            replies.append(super().send())
        return max(replies, key=list(Reply).index)


class MqttRule(Mqtt):
    """A device's own JSON under a rule. New columns are DOUBLE, so those for integers are defined in advance."""

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        table = ".".join(scope_of(points[0]))
        run(
            target,
            f"CREATE MQTT RULE IF NOT EXISTS \"{table}\" TOPIC '{points[0].device}' INTO {table} WITH (time='ts')",
            *(f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {p.name} INT64" for p in points if p.type == "INT64"),
        )
        super().__init__(target, points, user)

    def message(self, point: Point) -> tuple[str, dict[str, Any]]:
        return point.device, {"ts": point.time, point.name: point.value}


class PostgresInsert(Interface):
    """A transaction for each point, because an invalid value fails all of one. The SQLSTATE's class is the reply."""

    modules = ("coordinator/table_queries/bulk_writer.py",)

    def __init__(self, target: Target, points: Sequence[Point], user: str = "root") -> None:
        define_columns(target, points)
        super().__init__(target, points, user)
        address = f"127.0.0.1:{target.cluster.member(1).postgres_port}/{scope_of(points[0])[0]}"
        try:
            self.connection = psycopg.connect(f"postgresql://{user}:{password_of(user)}@{address}", autocommit=True)
        except psycopg.OperationalError as error:
            raise ConnectionError(error) from error

    def write(self, table: str, point: Point, time: datetime) -> None:
        self.connection.execute(f"INSERT INTO {table} (time, {point.name}) VALUES (%s, %s)", (time, point.value))

    def _reply(self, point: Point) -> Reply:
        try:
            self.write(scope_of(point)[1], point, datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=point.time))
        except psycopg.Error as error:
            return Reply.REJECTED if (error.sqlstate or "")[:2] in ("0A", "22", "23", "42", "54") else Reply.SEND_AGAIN
        return Reply.STORED

    def send(self) -> Reply:
        return max(map(self._reply, self.points), key=list(Reply).index)

    def close(self) -> None:
        self.connection.close()


class PostgresCopy(PostgresInsert):
    """COPY inside a transaction block, so that COMMIT gives the reply."""

    def write(self, table: str, point: Point, time: datetime) -> None:
        statement = f"COPY {table} (time, {point.name}) FROM STDIN"
        with self.connection.transaction(), self.connection.cursor().copy(statement) as copy:
            copy.write_row((time, point.value))


TABLE_INTERFACES: list[type[Interface]] = [
    LineProtocol,
    TableInsert,
    TableTablets,
    MqttRule,
    PostgresInsert,
    PostgresCopy,
]
