"""Writes rows through each interface. A writer raises RequestFailed unless all are acknowledged."""

from __future__ import annotations

import json
import struct
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.import_command import import_command
from iotdb_cluster.server.exit_codes import UNREACHABLE
from tests.installation.clients import (
    check_printed_status,
    check_status,
    execute_in,
    execute_in_session,
    execute_in_shell,
    in_units,
    post_to_rest,
    thrift_session,
)
from tests.installation.cluster import Port
from tests.installation.commands import run_command
from tests.installation.firmware import JsonForm, iso_time
from tests.installation.model import Row
from tests.installation.wire import Login, RequestFailed, execute_on_postgres_port, post, publish

INT32, STRING = 1, 11  # in tablets


class Batch(NamedTuple):
    """Rows with at least one value each, and the names that their sender knows."""

    names: Mapping[str, str]
    rows: Sequence[Row]
    json: JsonForm

    @property
    def table(self) -> str:
        return self.names["table"].removeprefix("cold.")

    @property
    def columns(self) -> list[str]:
        return [self.names[column] for column in Row._fields[1:]]

    @property
    def target(self) -> str:
        return f"{self.table} (time, {', '.join(self.columns)})"

    def values(self, spell_time: Callable[[int], object]) -> str:
        return ", ".join(str((spell_time(row.time), *row[1:])) for row in self.rows).replace("None", "NULL")

    def delimited(self, separator: str, null: str) -> str:
        lines = [separator.join(map(str, (iso_time(row.time), *row[1:]))) + "\n" for row in self.rows]
        return "".join(lines).replace("None", null)

    def lines(self) -> list[str]:
        site, unit, temp, door = self.columns

        def line(row: Row) -> str:
            fields = [f"{temp}={row.temp}i"] * (row.temp is not None) + [f'{door}="{row.door}"'] * bool(row.door)
            return f"{self.table},{site}={row.site},{unit}={row.unit} {','.join(fields)} {row.time}"

        return list(map(line, self.rows))


def _insert_statement(login: Login, batch: Batch) -> str:
    return in_units(f"INSERT INTO cold.{batch.target} VALUES {batch.values(int)}", login.per_ms)


async def write_sql(login: Login, batch: Batch) -> None:
    await execute_in_session(login, _insert_statement(login, batch))


async def write_in_shell(login: Login, batch: Batch) -> None:
    await execute_in_shell(login, _insert_statement(login, batch))


async def write_tablet(login: Login, batch: Batch) -> None:
    def packed(cell: int | str | None) -> bytes:
        return struct.pack(">i", len(cell)) + cell.encode() if isinstance(cell, str) else struct.pack(">i", cell or 0)

    def bitmap(column: Sequence[object]) -> bytes:
        nulls = np.packbits([*(cell is None for cell in column), False], bitorder="little")
        return b"\1" + nulls.tobytes() if nulls.any() else b"\0"

    times, *columns = zip(*batch.rows, strict=True)
    with thrift_session(login) as client:
        await execute_in(client, "USE cold")
        status = await client.call(
            "insertTablet",
            deviceId=batch.table,
            measurements=batch.columns,
            values=b"".join([*(packed(cell) for column in columns for cell in column), *map(bitmap, columns)]),
            timestamps=struct.pack(f">{len(times)}q", *(time * login.per_ms for time in times)),
            types=[STRING, STRING, INT32, STRING],
            size=len(times),
            writeToTable=True,
            columnCategories=[0, 0, 1, 1],
        )
    check_status(status.code, status.message)


async def write_rest(login: Login, batch: Batch) -> None:
    tablet = {
        "database": "cold",
        "table": batch.table,
        "column_names": batch.columns,
        "column_categories": ["TAG", "TAG", "FIELD", "FIELD"],
        "data_types": ["STRING", "STRING", "INT32", "STRING"],
        "timestamps": [row.time * login.per_ms for row in batch.rows],
        "values": [row[1:] for row in batch.rows],
    }
    await post_to_rest(login, "insertTablet", tablet)


async def write_lines(login: Login, batch: Batch) -> None:
    status, body = await post(login, "/write?db=cold&precision=ms", "\n".join(batch.lines()).encode())
    if status != 204:
        raise RequestFailed(f"{status}: {body.decode()}", is_final=status < 500 and status != 429)


async def publish_lines(login: Login, batch: Batch) -> None:
    await publish(login, f"cold/{login.user}", batch.lines())


async def publish_json(login: Login, batch: Batch) -> None:
    first = batch.rows[0]
    await publish(login, batch.json.topic(first.site, first.unit), batch.json.payloads(batch.names, batch.rows))


async def write_postgres(login: Login, batch: Batch) -> None:
    await execute_on_postgres_port(login, "cold", f"INSERT INTO {batch.target} VALUES {batch.values(iso_time)}")


async def copy_postgres(login: Login, batch: Batch) -> None:
    await execute_on_postgres_port(login, "cold", f"COPY {batch.target} FROM STDIN", batch.delimited("\t", "\\N"))


@contextmanager
def _temporary_file(name: str, content: str) -> Iterator[Path]:
    with TemporaryDirectory() as directory:
        path = Path(directory, name)
        path.write_text(content)
        yield path


async def import_file(login: Login, name: str, content: str, *options: str) -> None:
    options = (*options, "--replace", "--retry-seconds=0")
    with _temporary_file(name, content) as path:
        exit_code, output = await run_command(login, import_command, str(path), *options)
    if exit_code:
        output = output.replace(str(path.parent), "")
        check_printed_status(output)
        raise RequestFailed(output, is_final=exit_code != UNREACHABLE)


async def import_csv(login: Login, batch: Batch) -> None:
    content = ";".join(["time", *batch.columns]) + "\n" + batch.delimited(";", "")
    tags = (f"--tag={tag}" for tag in batch.columns[:2])
    await import_file(login, "rooms.csv", content, "--database=cold", f"--table={batch.table}", *tags)


async def import_json(login: Login, batch: Batch) -> None:
    records = (dict(zip(["time", *batch.columns], row, strict=True)) for row in batch.rows)
    content = "".join(json.dumps(record) + "\n" for record in records)
    await import_file(login, "rooms.jsonl", content, "--database=cold", f"--table={batch.table}")


class Interface(NamedTuple):
    port: Port
    write: Callable[[Login, Batch], Awaitable[None]]


INTERFACES = {  # each has a device of its name
    "session": Interface("client", write_sql),
    "tablet": Interface("client", write_tablet),
    "rest": Interface("web", write_rest),
    "lines": Interface("web", write_lines),
    "mqtt_lines": Interface("mqtt", publish_lines),
    "mqtt_rule": Interface("mqtt", publish_json),
    "postgres": Interface("postgres", write_postgres),
    "postgres_copy": Interface("postgres", copy_postgres),
}
LOADERS = (  # with which people load the rows of several devices
    *(interface for interface in INTERFACES.values() if interface.port != "mqtt"),
    *(Interface("client", write) for write in (write_in_shell, import_csv, import_json)),
)
