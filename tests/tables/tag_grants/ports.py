"""One user's open connections to all ports of a node."""

import json
import struct
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import psycopg

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.rpc.codec.idl import client
from tests.support import mqtt_packets
from tests.support.http_calls import HttpCaller
from tests.support.postgres_port import PostgresNode
from tests.support.write_interfaces import password_of
from tests.table_sql.agree import TableClient, literal

Reading = tuple[int, str, str, float]  # time, site, unit, d
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Response(NamedTuple):
    """The columns or the message of a statement, its rows, and its error."""

    head: str = ""
    rows: Sequence[tuple] = ()
    error: str = ""


class Ports(ExitStack):
    """Runs statements in one database, and writes readings to its table `m`. A write returns its error, or ""."""

    def __init__(self, node: PostgresNode, mqtt_port: int, user: str, database: str) -> None:
        super().__init__()
        password = password_of(user)
        self.database = database
        self._prepared: dict[str, str] = {}  # names by text
        self._login = f"{user}:{password}"
        self._thrift = self.enter_context(closing(TableClient(node.cluster.ports[0], database, "UTC", user, password)))
        self._http = self.enter_context(closing(HttpCaller(node.cluster.member(1).web_port)))
        self._mqtt_login = mqtt_port, mqtt_packets.connect(5, user)
        self._mqtt = self.enter_context(closing(mqtt_packets.Link(*self._mqtt_login)))
        self.unacknowledged = 0  # MQTT messages
        url = node.url(database, user, password)
        self._postgres = self.enter_context(psycopg.connect(url, autocommit=True, prepare_threshold=0))

    def thrift(self, text: str) -> Response:
        try:
            header, rows = self._thrift.query(text, 50)
        except RequestRefused as error:
            return Response(error=f"{error.code} {error}")
        return Response(str(header), rows)

    def prepared(self, text: str) -> Response:
        """Run a statement that stays prepared in the Thrift session."""
        if text not in self._prepared:
            name = self._prepared[text] = f"statement{len(self._prepared)}"
            self._thrift.call("prepareStatement", client().TSPrepareReq(self._thrift.session, text, name))
        return self.thrift(f"EXECUTE {self._prepared[text]}")

    def rest(self, text: str) -> Response:
        return self._rest("nonQuery" if text.startswith(("UPDATE", "DELETE", "INSERT")) else "query", sql=text)

    def _rest(self, route: str, **request: Any) -> Response:
        body = json.dumps({"database": self.database, **request})
        _, result = self._call("POST", f"/rest/table/v1/{route}", body, self._login)
        rows = list(map(tuple, result.pop("values", ())))
        result.pop("undo", None)  # each statement has another number
        return Response(str(result), rows) if result.get("code", 200) == 200 else Response(error=str(result))

    def _call(self, *request: str) -> tuple[int, Any]:
        with closing(self._http):  # the node closes a connection that is idle during a slow step
            return self._http.call(*request)

    def metrics(self) -> str:
        return self._call("GET", "/metrics")[1]

    def postgres(self, text: str, parameters: Sequence[Any] | None = None) -> Response:
        """Run a statement, which stays prepared."""
        try:
            cursor = self._postgres.execute(text, parameters)
        except psycopg.DatabaseError as error:
            return Response(error=f"{error.sqlstate} {error}")
        return Response(str(cursor.description), cursor.fetchall() if cursor.description else ())

    def insert(self, readings: Sequence[Reading]) -> str:
        rows = ", ".join(f"({', '.join(map(literal, reading))})" for reading in readings)
        return self.thrift(f"INSERT INTO m(time, site, unit, d) VALUES {rows}").error

    def tablet(self, readings: Sequence[Reading]) -> str:
        times, sites, units, numbers = zip(*readings, strict=True)
        count = len(times)
        tags = b"".join(len(text).to_bytes(4) + text.encode() for text in (*sites, *units))
        cells = tags + struct.pack(f">{count}d", *numbers), struct.pack(f">{count}q", *times)
        request = client().TSInsertTabletReq(
            self._thrift.session, "m", ["site", "unit", "d"], *cells, [11, 11, 4], count
        )
        request.writeToTable = True
        request.columnCategories = [0, 0, 1]
        try:
            self._thrift.call("insertTablet", request)
        except RequestRefused as error:
            return str(error)
        return ""

    def rest_tablet(self, readings: Sequence[Reading]) -> str:
        return self._rest(
            "insertTablet",
            table="m",
            column_names=["site", "unit", "d"],
            column_categories=["TAG", "TAG", "FIELD"],
            data_types=["STRING", "STRING", "DOUBLE"],
            timestamps=[reading[0] for reading in readings],
            values=[reading[1:] for reading in readings],
        ).error

    def lines(self, readings: Sequence[Reading], route: str = "/write?precision=ns") -> str:
        path = f"{route}&db={self.database}"
        status, text = self._call("POST", path, "\n".join(map(_line, readings)), self._login)
        return "" if status == 204 else str(text)

    def checked_lines(self, readings: Sequence[Reading]) -> str:
        return self.lines(readings, "/api/v3/write_lp?precision=nanosecond&accept_partial=false")

    def _publish(self, topic: str, payload: str) -> str:
        response = self._mqtt.exchange(mqtt_packets.publish(1, payload.encode(), topic=topic, properties=b"\0"))
        if response == b"\xe0\x02\x87\x00":  # DISCONNECT: not authorized
            self.unacknowledged += 1
            self._mqtt = self.enter_context(closing(mqtt_packets.Link(*self._mqtt_login)))
            return "No permissions"
        assert response[:1] == b"\x40", response
        return {b"": "", b"\0": "", b"\x87": "No permissions"}[response[4:5]]

    def mqtt_lines(self, readings: Sequence[Reading]) -> str:
        return self._publish(self.database, "\n".join(map(_line, readings)))

    def mqtt_rule(self, readings: Sequence[Reading]) -> str:
        return "".join(
            self._publish(f"rule/{self.database}/{site}/{unit}", json.dumps({"t": time, "d": number}))
            for time, site, unit, number in readings
        )

    def postgres_insert(self, readings: Sequence[Reading]) -> str:
        rows = ", ".join(["(%s, %s, %s, %s)"] * len(readings))
        cells = [cell for reading in readings for cell in _with_date(reading)]
        return self.postgres(f"INSERT INTO m(time, site, unit, d) VALUES {rows}", cells).error

    def copy(self, readings: Sequence[Reading]) -> str:
        try:
            with self._postgres.cursor().copy("COPY m(time, site, unit, d) FROM STDIN") as stream:
                for reading in readings:
                    stream.write_row(_with_date(reading))
        except (psycopg.errors.InsufficientPrivilege, psycopg.errors.ProgramLimitExceeded) as error:
            return str(error)
        return ""


def _line(reading: Reading) -> str:
    time, site, unit, number = reading
    return f"m,site={site},unit={unit} d={number} {time}000000"


def _with_date(reading: Reading) -> tuple:
    return EPOCH + timedelta(milliseconds=reading[0]), *reading[1:]


Writer = Callable[[Ports, Sequence[Reading]], str]
ALL_OR_NOTHING: list[Writer] = [Ports.checked_lines, Ports.postgres_insert, Ports.copy]
WRITERS = [
    Ports.insert,
    Ports.tablet,
    Ports.rest_tablet,
    Ports.lines,
    Ports.mqtt_lines,
    Ports.mqtt_rule,
    *ALL_OR_NOTHING,
]
