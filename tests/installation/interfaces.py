"""Writes the rows of one device through each interface. A writer raises RequestFailed unless all are acknowledged."""

from __future__ import annotations

import json
import struct
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from tests.installation.cluster import Port
from tests.installation.model import Row
from tests.installation.sessions import check_status, execute_in, in_units, thrift_session
from tests.installation.wire import Login, RequestFailed, execute_on_postgres_port, post, publish

Names = Mapping[str, str]
COLUMNS = "(time, {site}, {unit}, {temp}, {door})"
INT32, STRING = 1, 11  # in tablets


def insert_statement(rows: Sequence[Row]) -> str:
    return f"INSERT INTO {{table}} {COLUMNS} VALUES " + ", ".join(str(tuple(row)) for row in rows).replace(
        "None", "NULL"
    )


def _table(names: Names) -> str:
    return names["table"].removeprefix("cold.")


def _columns(names: Names) -> list[str]:
    return [names[column] for column in Row._fields[1:]]


def _lines(names: Names, rows: Sequence[Row]) -> list[str]:
    site, unit, temp, door = _columns(names)
    return [
        f'{_table(names)},{site}={row.site},{unit}={row.unit} {temp}={row.temp}i,{door}="{row.door}" {row.time}'
        for row in rows
    ]


async def write_sql(login: Login, names: Names, rows: Sequence[Row]) -> None:
    with thrift_session(login) as client:
        await execute_in(client, in_units(insert_statement(rows).format_map(names), login.per_ms))


async def write_tablet(login: Login, names: Names, rows: Sequence[Row]) -> None:
    def packed(cell: int | str) -> bytes:
        return struct.pack(">i", len(cell)) + cell.encode() if isinstance(cell, str) else struct.pack(">i", cell)

    times, *columns = zip(*rows, strict=True)
    with thrift_session(login) as client:
        await execute_in(client, "USE cold")
        status = await client.call(
            "insertTablet",
            deviceId=_table(names),
            measurements=_columns(names),
            values=b"".join(packed(cell) for column in columns for cell in column),
            timestamps=struct.pack(f">{len(rows)}q", *(time * login.per_ms for time in times)),
            types=[STRING, STRING, INT32, STRING],
            size=len(rows),
            writeToTable=True,
            columnCategories=[0, 0, 1, 1],
        )
    check_status(status.code, status.message)


async def write_rest(login: Login, names: Names, rows: Sequence[Row]) -> None:
    tablet = {
        "database": "cold",
        "table": _table(names),
        "column_names": _columns(names),
        "column_categories": ["TAG", "TAG", "FIELD", "FIELD"],
        "data_types": ["STRING", "STRING", "INT32", "STRING"],
        "timestamps": [row.time * login.per_ms for row in rows],
        "values": [row[1:] for row in rows],
    }
    status, body = await post(login, "/rest/table/v1/insertTablet", json.dumps(tablet).encode())
    if status in (401, 429, 503):
        raise RequestFailed(f"{status}: {body.decode()}")
    response = json.loads(body)
    check_status(response["code"], response["message"])


async def write_lines(login: Login, names: Names, rows: Sequence[Row]) -> None:
    status, body = await post(login, "/write?db=cold&precision=ms", "\n".join(_lines(names, rows)).encode())
    if status != 204:
        raise RequestFailed(f"{status}: {body.decode()}", is_final=status < 500 and status not in (401, 429))


async def publish_lines(login: Login, names: Names, rows: Sequence[Row]) -> None:
    await publish(login, f"cold/{login.user}", _lines(names, rows))


async def publish_json(login: Login, names: Names, rows: Sequence[Row]) -> None:
    payloads = [json.dumps({"t": row.time, names["temp"]: row.temp, names["door"]: row.door}) for row in rows]
    await publish(login, f"json/{rows[0].site}/{rows[0].unit}", payloads)


async def write_postgres(login: Login, names: Names, rows: Sequence[Row]) -> None:
    values = ", ".join(str((_timestamp(row), *row[1:])) for row in rows)
    await execute_on_postgres_port(
        login, "cold", f"INSERT INTO {_table(names)} {COLUMNS} VALUES {values}".format_map(names)
    )


async def copy_postgres(login: Login, names: Names, rows: Sequence[Row]) -> None:
    data = "".join("\t".join(map(str, (_timestamp(row), *row[1:]))) + "\n" for row in rows)
    await execute_on_postgres_port(login, "cold", f"COPY {_table(names)} {COLUMNS} FROM STDIN".format_map(names), data)


def _timestamp(row: Row) -> str:
    return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=row.time)).isoformat()


class Interface(NamedTuple):
    port: Port
    write: Callable[[Login, Names, Sequence[Row]], Awaitable[None]]


INTERFACES = {
    "session": Interface("client", write_sql),
    "tablet": Interface("client", write_tablet),
    "rest": Interface("web", write_rest),
    "lines": Interface("web", write_lines),
    "mqtt_lines": Interface("mqtt", publish_lines),
    "mqtt_rule": Interface("mqtt", publish_json),
    "postgres": Interface("postgres", write_postgres),
    "postgres_copy": Interface("postgres", copy_postgres),
}
