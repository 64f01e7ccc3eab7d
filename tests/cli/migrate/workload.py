"""Fills a source with points of all types, late data and deletes, and compares the query results of two servers."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import numpy as np

from iotdb_cluster.cli.client.connection import LoginOptions, RequestRefused, ServerConnection
from iotdb_cluster.cli.import_export.tablet_sender import insert_request
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects import V1_0
from iotdb_cluster.rpc.codec.idl import client

START, STEP = 1_700_000_000_000, 1_000
ALL_TYPES = {f"s_{kind.name.lower()}": kind for kind in ClientType}
FLEET_TYPES = {name: ALL_TYPES[name] for name in ("s_boolean", "s_int32", "s_int64", "s_float", "s_double")}
FLEET_ROWS = 200
CODECS = {
    f"{kind.lower()}_{encoding.lower()}": (ClientType[kind], encoding)
    for kind in ("INT32", "INT64", "FLOAT", "DOUBLE")
    for encoding in ("PLAIN", "RLE", "TS_2DIFF", "GORILLA", "CHIMP", "SPRINTZ", "RLBE", "ZIGZAG")
    if encoding != "ZIGZAG" or kind.startswith("INT")
} | {"text_dictionary": (ClientType.TEXT, "DICTIONARY")}
SCHEMA = (
    "CREATE DATABASE root.site.plant",
    "CREATE TIMESERIES root.site.plant.`line 1.a`.`p.max`(peak) DOUBLE "
    "TAGS('unit'='°C', 'k'='it''s') ATTRIBUTES('a'='1')",
    "CREATE ALIGNED TIMESERIES root.site.plant.gps(lat(y) FLOAT TAGS('unit'='deg'), `7` INT32)",
    "CREATE TIMESERIES root.site.plant.idle.s INT32",
    "INSERT INTO root.site.plant.`line 1.a`(time, `p.max`) VALUES (-5, 1.5), (7, 2.5)",
    "INSERT INTO root.site.plant.gps(time, lat, `7`) ALIGNED VALUES (1, 1.5, null), (2, null, 7)",
    "CREATE DATABASE root.meters",
    "CREATE DEVICE TEMPLATE meter ALIGNED (volt FLOAT, state TEXT)",
    "SET DEVICE TEMPLATE meter TO root.meters.city",
    "INSERT INTO root.meters.city.m1(time, volt, state) ALIGNED VALUES (1700000000000, 230.5, 'on')",
    "CREATE TIMESERIES USING DEVICE TEMPLATE ON root.meters.city.m2",
    "SET TTL TO root.meters.** 3153600000000",
    "SET TTL TO root.meters.city.m2 86400000",
    "CREATE USER anna 'secret-1843'",
    "CREATE ROLE reader",
    "GRANT READ_DATA ON root.site.** TO ROLE reader",
    "GRANT ROLE reader TO anna",
    "GRANT WRITE_DATA ON root.site.plant.`line 1.a`.** TO USER anna WITH GRANT OPTION",
)
# Queries whose rows must be equal in any order, with the columns to compare.
SCHEMA_QUERIES = {
    "SHOW DATABASES root.site.**": [0],
    "SHOW TIMESERIES root.site.**": [0, 1, 2, 3, 7],
    "SHOW TIMESERIES root.site.** WHERE TAGS('k')='it''s'": [0],
    "SHOW TIMESERIES root.site.** WHERE TAGS('unit')='deg'": [0],
    "SHOW TIMESERIES root.meters.**": [0, 3],
    "SHOW DEVICES root.site.**": [0, 1],
    "SHOW DEVICES root.meters.**": [0, 1, 2, 3],
    "SHOW PATHS SET DEVICE TEMPLATE meter": [0],
    "LIST PRIVILEGES OF USER anna": [0, 1, 2, 3],
}


def connect(host: str, port: int, user: str = "root", password: str = "root") -> closing[ServerConnection]:
    connection = LoginOptions(host, port, user, password, "+00:00").connect(V1_0)
    connection.fetch_rows, connection.timeout_ms = 20_000, 600_000
    return closing(connection)


def rows(connection: ServerConnection, query: str) -> list[tuple[Any, ...]]:
    pages = connection.execute(query).pages()
    return [row for page in pages for row in zip(*(item.cells.tolist() for item in page.columns), strict=True)]


def _column(kind: ClientType, count: int, rng: np.random.Generator, nulls: float, positive: bool) -> Column:
    # IoTDB's SPRINTZ encoder corrupts floats that change their sign, so those series get only positive values.
    numbers = rng.integers(1 if positive else -5_000, 5_000, count)
    if kind.stored_type is DataType.TEXT:
        words = [b"", b"on", b"off", "Grüße".encode(), b"x" * 70, b"\xff\0" if kind is ClientType.BLOB else b"idle"]
        values: Any = TextColumn.of(words)[numbers % 6]
    elif kind is ClientType.DATE:
        values = (20_240_101 + numbers % 28).astype(np.int32)
    elif kind is ClientType.BOOLEAN:
        values = numbers > 0
    else:
        values = (numbers / 4 if kind.stored_type.dtype.kind == "f" else numbers * 7**kind.stored_type.width).astype(
            kind.stored_type.dtype
        )
    return Column(kind.stored_type, values, rng.random(count) >= nulls if nulls else None)


def _insert(
    connection: ServerConnection,
    devices: list[str],
    types: dict[str, ClientType],
    times: Any,
    aligned: bool,
    nulls: float = 0,
) -> None:
    rng, shape = np.random.default_rng([len(times), int(times[0])]), client_shape(tuple(types), tuple(types.values()))
    requests = [
        insert_request(
            0,
            Tablet(
                device,
                shape,
                times,
                [_column(kind, len(times), rng, nulls, "sprintz" in name) for name, kind in types.items()],
            ),
        )
        for device in devices
    ]
    names = ("deviceId", "measurements", "values", "timestamps", "types", "size")
    lists = ([getattr(request, name) for request in requests] for name in names)
    connection.raise_for_status(
        connection.call("insertTablets", client().TSInsertTabletsReq(connection.session, *lists, aligned))
    )


def fill(connection: ServerConnection, points: int) -> None:
    """Write at least this many points: a tenth to a fleet, the rest to two devices."""
    for statement in SCHEMA:
        connection.execute(statement)
    try:
        connection.execute("GRANT MANAGE_DATABASE ON root.** TO USER anna")
    except RequestRefused:  # 2.0.12 has only SYSTEM, which the two servers list differently, so anna does not get it
        connection.execute("CREATE ROLE maintainers")
        connection.execute("GRANT SYSTEM ON root.** TO ROLE maintainers")
    for name, (kind, encoding) in CODECS.items():
        connection.execute(f"CREATE TIMESERIES root.codecs.d.{name} WITH DATATYPE={kind.name}, ENCODING={encoding}")
    count = points * 9 // 10 // 19 + 1
    times = START + STEP * np.arange(count) + np.arange(count) % 7
    _insert(connection, ["root.codecs.d"], {name: kind for name, (kind, _) in CODECS.items()}, times[:10_500], False)
    for start in range(0, count, 20_000):
        _insert(connection, ["root.site.plant.plain"], ALL_TYPES, times[start : start + 20_000], False)
        _insert(connection, ["root.site.plant.aligned"], ALL_TYPES, times[start : start + 20_000], True, 0.1)
    fleet = [f"root.fleet.v{number}" for number in range(points // 10 // (5 * FLEET_ROWS) + 12)]
    for start in range(0, len(fleet), 200):
        _insert(connection, fleet[start : start + 200], FLEET_TYPES, START + STEP * np.arange(FLEET_ROWS), False)
    connection.execute("FLUSH")
    for late in (times[::50], times[::75] + 500, times[::100]):  # replaces points, adds some, replaces again
        _insert(connection, ["root.site.plant.plain", fleet[3]][: 1 + (len(late) < 999)], FLEET_TYPES, late, False)
        _insert(connection, ["root.site.plant.aligned"], ALL_TYPES, late, True, 0.3)
        connection.execute("FLUSH")
    first, last = times[count // 3], times[count // 3 + count // 100]
    connection.execute(f"DELETE FROM root.site.plant.*.s_double WHERE time >= {first} AND time <= {last}")
    connection.execute(f"DELETE FROM root.site.plant.aligned.* WHERE time > {times[-20]}")
    connection.execute(f"DELETE FROM root.fleet.v1*.** WHERE time < {START + 10 * STEP}")
    connection.execute("DELETE TIMESERIES root.fleet.v2.s_int32")
    _insert(connection, ["root.site.plant.plain"], FLEET_TYPES, np.array([first]), False)  # into a deleted range
    connection.execute("FLUSH")


def data_queries() -> Iterator[str]:
    columns = ", ".join(ALL_TYPES)
    for device in ("plain", "aligned"):
        yield f"SELECT {columns} FROM root.site.plant.{device}"
        yield f"SELECT count(s_text), max_value(s_int64), last_value(s_date) FROM root.site.plant.{device}"
    yield f"SELECT {', '.join(CODECS)} FROM root.codecs.d"
    yield f"SELECT {', '.join(FLEET_TYPES)} FROM root.fleet.* ALIGN BY DEVICE"
    yield "SELECT `p.max` FROM root.site.plant.`line 1.a`"
    yield "SELECT lat, `7` FROM root.site.plant.gps"
    yield "SELECT volt, state FROM root.meters.city.m1"


def result(connection: ServerConnection, query: str) -> list[tuple[str, str, bytes, bytes, bytes]]:
    """Return the name, type, null flags, string lengths and values of each column."""
    pages = [page.columns for page in connection.execute(query).pages()]
    columns = []
    for parts in zip(*pages, strict=True):
        values = [part.cells.values[part.cells.mask()] for part in parts]
        is_text = isinstance(values[0], TextColumn)
        columns.append(
            (
                parts[0].name,
                parts[0].client_type.name,
                b"".join(part.cells.mask().tobytes() for part in parts),
                b"".join(item.lengths.tobytes() for item in values) if is_text else b"",
                b"".join(item.packed() if is_text else item.tobytes() for item in values),
            )
        )
    assert columns, query
    return columns


def differences(source: ServerConnection, target: ServerConnection, *, schema: bool) -> list[str]:
    different = [query for query in data_queries() if result(source, query) != result(target, query)]
    for query, indexes in SCHEMA_QUERIES.items() if schema else ():
        source_rows, target_rows = (
            {tuple(row[index] for index in indexes) for row in rows(item, query)} for item in (source, target)
        )
        if source_rows != target_rows or not source_rows:
            different.append(f"{query}: {source_rows ^ target_rows}")
    return different
