"""Whichever interface creates a table, every other one can continue its data."""

import json
import random
from collections.abc import Iterator
from contextlib import closing
from itertools import permutations
from typing import Any

import paho.mqtt.publish
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import requests

from tests.coordinator.write.table_interfaces import run
from tests.support.commands import run_iotdb
from tests.support.write_interfaces import WAIT_S, Target, connect, rows_of

pytestmark = pytest.mark.slow

T0 = 1_741_939_200_000
FIELDS = {"rain": "DOUBLE", "pulses": "INT64", "running": "BOOLEAN", "note": "STRING"}
COLUMNS = ["time", "meter_id", *FIELDS]
Rows = list[dict[str, Any]]


def _line(table: str, row: dict[str, Any]) -> str:
    fields = [f"{name}={json.dumps(row[name])}{'i' * (kind == 'INT64')}" for name, kind in FIELDS.items()]
    return f"{table},meter_id={row['meter_id']} {','.join(fields)} {row['time']}\n"


def _import(target: Target, table: str, suffix: str, content: bytes) -> None:
    file = target.cluster.directory / f"{table}.{suffix}"
    file.write_bytes(content)
    result = run_iotdb("import", "-p", str(target.port), "--database", "pairs", "--table", table, str(file))
    assert result.returncode == 0, result.stdout + result.stderr


def _publish(target: Target, messages: list[tuple[str, str]]) -> None:
    login = {"username": "root", "password": "root"}
    paho.mqtt.publish.multiple([(*message, 1) for message in messages], "127.0.0.1", target.mqtt_port, auth=login)


def csv_file(target: Target, table: str, rows: Rows) -> None:
    lines = [COLUMNS, *(map(str, row.values()) for row in rows)]
    _import(target, table, "csv", "\n".join(map(",".join, lines)).encode())


def json_file(target: Target, table: str, rows: Rows) -> None:
    _import(target, table, "jsonl", "\n".join(map(json.dumps, rows)).encode())


def parquet_file(target: Target, table: str, rows: Rows) -> None:
    buffer = pa.BufferOutputStream()
    pq.write_table(pa.Table.from_pylist([row | {"rain": float(row["rain"])} for row in rows]), buffer)
    _import(target, table, "parquet", buffer.getvalue().to_pybytes())


def line_file(target: Target, table: str, rows: Rows) -> None:
    _import(target, table, "lp", "".join(_line(table, row) for row in rows).encode())


def http_lines(target: Target, table: str, rows: Rows) -> None:
    url = f"http://127.0.0.1:{target.cluster.member(1).web_port}/write?db=pairs&precision=ms"
    response = requests.post(url, "".join(_line(table, row) for row in rows), auth=("root", "root"), timeout=WAIT_S)
    assert response.status_code == 204, response.text


def mqtt_lines(target: Target, table: str, rows: Rows) -> None:
    _publish(target, [("pairs", _line(table, row)) for row in rows])


def mqtt_rule(target: Target, table: str, rows: Rows) -> None:
    run(target, f"CREATE MQTT RULE {table} TOPIC '{table}' INTO pairs.{table} WITH (time='time', tags='meter_id')")
    _publish(target, [(table, json.dumps(row)) for row in rows])


def sql(target: Target, table: str, rows: Rows) -> None:
    fields = ", ".join(f"{name} {kind}" for name, kind in FIELDS.items())
    values = ", ".join(repr(tuple(row.values())) for row in rows)
    run(
        target,
        f"CREATE TABLE IF NOT EXISTS pairs.{table} (meter_id TAG, {fields})",
        f"INSERT INTO pairs.{table}({', '.join(COLUMNS)}) VALUES {values}",
    )


def tablet(target: Target, table: str, rows: Rows) -> None:
    body = {
        "database": "pairs",
        "table": table,
        "column_names": COLUMNS[1:],
        "data_types": ["STRING", *FIELDS.values()],
        "column_categories": ["TAG", *["FIELD"] * len(FIELDS)],
        "timestamps": [row["time"] for row in rows],
        "values": [list(row.values())[1:] for row in rows],
    }
    assert json.loads(target.http("POST", "/rest/table/v1/insertTablet", body))["code"] == 200


WRITERS = [csv_file, json_file, parquet_file, line_file, http_lines, mqtt_lines, mqtt_rule, sql, tablet]


def _readings(rng: random.Random, start: int, rain: list[float], pulses: int) -> Iterator[dict[str, Any]]:
    for offset, amount in enumerate(rain):
        for meter in "007", "41":
            values = start + offset, meter, amount, pulses + rng.randrange(99), rng.random() < 0.5, rng.choice("abc")
            yield dict(zip(COLUMNS, values, strict=True))


def test_every_interface_continues_the_data_of_every_other(target: Target) -> None:
    rng = random.Random(1)
    run(target, "CREATE DATABASE pairs")
    with closing(connect(target.port, tables=True)) as reader:
        for first, second in permutations(WRITERS, 2):
            table = f"{first.__name__}_then_{second.__name__}"
            history = list(_readings(rng, T0, [0, 0], 0))
            later = list(_readings(rng, T0 + rng.choice([10, 10**10]), [rng.random(), 1], 2**31))
            first(target, table, history)
            second(target, table, later)
            stored = rows_of(reader, f"SELECT {', '.join(COLUMNS)} FROM pairs.{table} ORDER BY 1, 2")
            decoded = [[cell.decode() if isinstance(cell, bytes) else cell for cell in row] for row in stored]
            assert decoded == [list(row.values()) for row in history + later], table
