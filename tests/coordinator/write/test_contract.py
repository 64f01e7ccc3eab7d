"""The contract that every write interface keeps on one node. Faults of a cluster are in test_faults."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from contextlib import closing

import pytest

from iotdb_cluster.dialects import V0_12
from tests.coordinator.write.table_interfaces import TABLE_INTERFACES
from tests.support.write_interfaces import (
    INTERFACES,
    ROOT,
    ContinuousQuery,
    Import,
    Interface,
    Mqtt,
    OldStringRecords,
    Point,
    RecordsWithoutVersion,
    Reply,
    Target,
    connect,
    rows_of,
    unique,
)

T0 = 1_700_000_000_000
every_interface = pytest.mark.parametrize("interface", INTERFACES, ids=lambda interface: interface.__name__)
TEN_TYPES = {
    "BOOLEAN": True,
    "INT32": -(2**31),
    "INT64": 2**63 - 1,
    "FLOAT": 0.15625,
    "DOUBLE": 48.13715412,
    "TEXT": "grüße, 世界",
    "TIMESTAMP": 1_700_000_000_123,
    "DATE": 20240229,
    "BLOB": b"\x00\x7fraw",
    "STRING": "007",
}


def send(interface: type[Interface], target: Target, points: Sequence[Point], user: str = "root") -> Reply:
    with closing(interface(target, points, user)) as request:
        return request.send()


def database(target: Target) -> str:
    path = f"root.{unique('db')}"
    target.run(f"CREATE DATABASE {path}")
    return path


def series_of(target: Target, pattern: str) -> dict[str, str]:
    return {row[0].decode(): row[3].decode() for row in rows_of(target.admin, f"SHOW TIMESERIES {pattern}")}


# --- values and names -------------------------------------------------------------------------------------------------


@pytest.mark.slow
@every_interface
def test_values_of_all_ten_data_types_round_trip(interface: type[Interface], target: Target) -> None:
    device = f"{database(target)}.d"
    kinds = [kind for kind in TEN_TYPES if interface.has_current_types or kind not in ("DATE", "BLOB")]
    target.run(*(f"CREATE TIMESERIES {device}.a_{kind} {kind}" for kind in kinds))
    points = [Point(device, T0 + row, TEN_TYPES[kind], f"a_{kind}", kind) for row, kind in enumerate(kinds)]
    assert send(interface, target, points) is Reply.STORED
    assert target.stored(points) == points


@pytest.mark.slow
@every_interface
def test_large_integers_are_stored_exactly(interface: type[Interface], target: Target) -> None:
    device = f"{database(target)}.d"
    target.run(f"CREATE TIMESERIES {device}.counter INT64")
    points = [Point(device, T0 + row, value, "counter", "INT64") for row, value in enumerate([2**53 + 1, -(2**63)])]
    if interface is not OldStringRecords:  # 0.12 clients create FLOAT series, as they always have
        points += [Point(device, T0 + 2, 16_777_217, "fresh", "INT64"), Point(device, T0 + 3, 52.5200066, "latitude")]
    assert send(interface, target, points) is Reply.STORED
    assert target.stored(points) == points


@pytest.mark.slow
@every_interface
def test_every_write_interface_parses_quoted_names_like_sql(interface: type[Interface], target: Target) -> None:
    path = database(target)
    names = [("`web-1`", "`p99.9`"), ("`a.b`.`1`", "`°C`"), ("`it``s`", "v"), ("plain", "`cpu total`")]
    points = [Point(f"{path}.{device}", T0 + row, 1.5, name) for row, (device, name) in enumerate(names)]
    assert send(interface, target, points) is Reply.STORED
    assert target.stored(points) == points
    assert set(series_of(target, f"{path}.**")) == {point.path for point in points}


# --- a bad row among good ones ----------------------------------------------------------------------------------------


@pytest.mark.slow
@every_interface
def test_expired_row_is_rejected_and_the_other_rows_are_stored(interface: type[Interface], target: Target) -> None:
    path, now = database(target), int(time.time() * 1000) - 60_000
    target.run(f"SET TTL TO {path} 3600000")
    good = [Point(f"{path}.{device}", now + row, 1.5 + row) for row, device in enumerate("abab")]
    assert send(interface, target, [*good[:2], Point(f"{path}.a", T0, 9.5), *good[2:]]) is Reply.REJECTED
    assert target.stored(good) == good


@pytest.mark.slow
@pytest.mark.parametrize("interface", [each for each in INTERFACES if not each.copies], ids=lambda each: each.__name__)
@pytest.mark.parametrize("fault", ["value", "path", "malformed path"])
def test_invalid_row_is_rejected_and_the_other_rows_are_stored(
    interface: type[Interface], fault: str, target: Target
) -> None:
    path = database(target)
    target.run(f"CREATE TIMESERIES {path}.d.v DOUBLE")
    good = [Point(f"{path}.d", T0 + row, 1.5 + row) for row in range(4)]
    bad = {
        "value": Point(f"{path}.d", T0 + 9, "high", type="TEXT"),
        "path": Point(f"{path}.time", T0 + 9, 1.5),
        "malformed path": Point(f"{path}..d", T0 + 9, 1.5),
    }[fault]
    if interface is Import and fault != "value":  # a column's name is checked or adjusted before the first write
        bad = Point(f"{path}.d.v", T0 + 9, 1.5)
    assert send(interface, target, [*good[:2], bad, *good[2:]]) is Reply.REJECTED
    assert target.stored(good) == good
    assert target.stored([bad] if fault == "value" else []) == []


# --- read-only mode ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@every_interface
def test_no_write_is_acknowledged_in_read_only_mode(interface: type[Interface], target: Target) -> None:
    points = [Point(f"{database(target)}.d", T0, 1.5)]
    with closing(interface(target, points)) as request:
        target.run("SET SYSTEM TO READONLY")
        try:
            reply, stored = request.send(), target.stored(points)
        finally:
            target.run("SET SYSTEM TO RUNNING")
        assert (reply, stored) == (Reply.SEND_AGAIN, [])
        assert request.send() is Reply.STORED
    assert target.stored(points) == points


# --- privileges -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@every_interface
def test_insert_without_the_write_data_privilege_stores_nothing(interface: type[Interface], target: Target) -> None:
    path = database(target)
    target.run(f"CREATE TIMESERIES {path}.d.v DOUBLE")
    user, points = target.user(f"READ, WRITE_SCHEMA ON {path}.**"), [Point(f"{path}.d", T0, 1.5)]
    waits_for_grant = interface is ContinuousQuery
    assert send(interface, target, points, user) is (Reply.SEND_AGAIN if waits_for_grant else Reply.REJECTED)
    assert target.stored(points) == []


@pytest.mark.slow
@every_interface
@pytest.mark.parametrize("needs", ["series", "database", "template device", "template column"])
def test_schema_auto_creation_requires_the_matching_privilege(
    interface: type[Interface], needs: str, target: Target
) -> None:
    path = f"root.{unique('db')}" if needs == "database" else database(target)
    has, missing = {
        "series": ("WRITE_DATA", f"WRITE_SCHEMA ON {path}.**"),
        "database": ("WRITE", "MANAGE_DATABASE ON root.**"),
        "template device": ("WRITE_DATA", f"WRITE_SCHEMA ON {path}.**"),
        "template column": ("WRITE_DATA", "EXTEND_TEMPLATE ON root.**"),
    }[needs]
    if needs.startswith("template"):
        template, column = unique("template"), "v" if needs == "template device" else "other"
        target.run(f"CREATE DEVICE TEMPLATE {template} ({column} DOUBLE)", f"SET DEVICE TEMPLATE {template} TO {path}")
    if needs == "template column":
        target.run(f"CREATE TIMESERIES USING DEVICE TEMPLATE ON {path}.d")
        if interface in (OldStringRecords, RecordsWithoutVersion):  # these add an ordinary series to the device
            missing = f"WRITE_SCHEMA ON {path}.**"
    user, points = target.user(f"{has} ON {path}.**"), [Point(f"{path}.d", T0, 1.5)]
    before = series_of(target, f"{path}.**"), rows_of(target.admin, f"SHOW DATABASES {path}")
    with closing(interface(target, points, user)) as request:
        # An interface that cannot report errors keeps or retries the write, because earlier releases accepted it.
        is_answered = interface.reports_errors or interface is Mqtt
        assert request.send() is (Reply.REJECTED if is_answered else Reply.SEND_AGAIN)
        assert (series_of(target, f"{path}.**"), rows_of(target.admin, f"SHOW DATABASES {path}")) == before
        target.run(f"GRANT {missing} TO USER {user}")
        if interface is Mqtt:
            target.run(f"REPLAY MQTT MESSAGES FOR USER {user}")
        else:
            assert request.send() is Reply.STORED
    assert target.stored(points) == points


@pytest.mark.slow
@every_interface
def test_grant_on_a_single_series_allows_writing_to_it(interface: type[Interface], target: Target) -> None:
    points = [Point(f"{database(target)}.d", T0, 1.5)]
    target.run(f"CREATE TIMESERIES {points[0].path} DOUBLE")
    assert send(interface, target, points, target.user(f"WRITE_DATA ON {points[0].path}")) is Reply.STORED
    assert target.stored(points) == points


@pytest.mark.slow
@every_interface
def test_a_0_12_insert_grant_includes_auto_creation(interface: type[Interface], target: Target) -> None:
    path, user = f"root.{unique('db')}", target.user()
    with closing(connect(target.port, dialect=V0_12)) as old:
        old.execute(f"GRANT USER {user} PRIVILEGES 'INSERT_TIMESERIES' ON {path}")
    points = [Point(f"{path}.d", T0, 1.5)]
    assert send(interface, target, points, user) is Reply.STORED
    assert target.stored(points) == points


# --- the suite is complete --------------------------------------------------------------------------------------------

_WRITES = re.compile(r"handler\.insert\w*\(|\.write_statements\(|yield Write\(|\.send\(\"insert|\.call\(\"insert")
_INTERPRETS = re.compile(r"infer_cell|infer_type|read_cells|read_value|named_node|\.settle\(|require_insert")
# Code that picks a type: it returns or assigns one, or reads a field of the inference rules.
_PICKS_A_TYPE = re.compile(
    r"(?:return|else| =) (?:Client|Data)Type\.[A-Z]\w+(?:$| if )|rules\.(?:boolean|integer|long|floating|nan)\b", re.M
)


def test_contract_tests_cover_every_module_that_writes_points() -> None:
    package = ROOT / "iotdb_cluster"
    sources = {str(path.relative_to(package)): path.read_text() for path in package.rglob("*.py")}
    writers = {name for name, text in sources.items() if _WRITES.search(text) and not name.startswith("simulation/")}
    covered = {module for interface in INTERFACES for module in interface.modules}
    of_tables = {module for interface in TABLE_INTERFACES for module in interface.modules}
    assert writers <= covered | of_tables, "add the new interface to tests/support/write_interfaces.py"
    assert [name for name in covered if _INTERPRETS.search(sources[name])] == []
    # Notations are classified where they are read, but only `series_type` turns the classes into a type.
    readers = covered | {
        name for name in sources if name.startswith(("cli/import_export/files/", "cli/import_export/import", "schema/"))
    }
    assert {name for name in readers if _PICKS_A_TYPE.search(sources[name])} == {"schema/inference.py"}
    deciders = {name for name, text in sources.items() if re.search(r"(?<!def )\bseries_type\(", text)}
    assert deciders == {"schema/inference.py", "schema/cells.py", "cli/import_export/files/planning.py"}
