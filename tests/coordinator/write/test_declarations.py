"""What templates, series properties and the configuration do to the schema that writes create."""

import struct
from contextlib import closing
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import RequestRefused, ServerConnection
from iotdb_cluster.dialects import V0_12, V0_13, V1_0, Dialect
from iotdb_cluster.rpc.clients.template_calls import create_statement
from iotdb_cluster.rpc.codec.idl import client
from tests.support.write_interfaces import Target, connect, rows_of, unique

pytestmark = pytest.mark.slow

SET_ON, USING = 5, 6  # kinds of querySchemaTemplate


def text_rows(connection: ServerConnection, query: str) -> list[tuple[Any, ...]]:
    rows = rows_of(connection, query)
    return [tuple(cell.decode() if isinstance(cell, bytes) else cell for cell in row) for row in rows]


def series_of(target: Target, pattern: str) -> dict[str, tuple[Any, ...]]:
    return {row[0]: row[1:] for row in text_rows(target.admin, f"SHOW TIMESERIES {pattern}")}


def new_template(target: Target, *paths: str, aligned: str = "") -> str:
    name = unique("template")
    target.run(f"CREATE DEVICE TEMPLATE {name} {aligned} (v INT32)")
    target.run(*(f"SET DEVICE TEMPLATE {name} TO {path}" for path in paths))
    return name


def new_database(target: Target) -> str:
    path = unique("root.declared")
    target.run(f"CREATE DATABASE {path}")
    return path


@pytest.mark.parametrize("aligned", ["", "ALIGNED"])
@pytest.mark.parametrize("set_on", [["{0}.a"], ["{0}.a", "{0}.b"], ["{0}.a", "{1}"]])
def test_a_measurement_added_by_an_insert_reaches_all_devices_of_the_template(
    target: Target, set_on: list[str], aligned: str
) -> None:
    databases = new_database(target), new_database(target)
    paths = [path.format(*databases) for path in set_on]
    new_template(target, *paths, aligned=aligned)
    new_template(target, f"{databases[0]}.other")
    devices = [paths[0], *(f"{path}.x.d" for path in paths)]
    unrelated = [f"{databases[0]}.other.d", f"{databases[0]}.plain"]
    target.run(*(f"INSERT INTO {device}(time, v) {aligned} VALUES (1, 1)" for device in devices))
    target.run(*(f"INSERT INTO {device}(time, v) VALUES (1, 1)" for device in unrelated))
    target.run(f"INSERT INTO {paths[0]}.new(time, w) {aligned} VALUES (1, true)")
    added = {path: row[2] for database in databases for path, row in series_of(target, f"{database}.**.w").items()}
    assert added == {f"{device}.w": "BOOLEAN" for device in [*devices, f"{paths[0]}.new"]}


@pytest.mark.parametrize("change", ["ADD TAGS a=b", "ADD ATTRIBUTES a=b", "UPSERT ALIAS=speed"])
def test_only_series_that_do_not_come_from_a_template_can_be_altered(target: Target, change: str) -> None:
    database = new_database(target)
    new_template(target, database)
    with closing(connect(target.port, dialect=V0_12)) as old:  # its inserts do not extend the template
        old.execute(f"INSERT INTO {database}.d(timestamp, v, own) VALUES (1, 1, 1)")
    before = series_of(target, f"{database}.d.*")
    with pytest.raises(RequestRefused, match="516"):
        target.run(f"ALTER TIMESERIES {database}.d.v {change}")
    target.run(f"ALTER TIMESERIES {database}.d.own {change}")
    after = series_of(target, f"{database}.d.*")
    assert [path for path in before if before[path] != after[path]] == [f"{database}.d.own"]


def test_a_star_lists_the_paths_of_all_templates(target: Target) -> None:
    database = new_database(target)
    first = new_template(target, f"{database}.a")
    new_template(target, f"{database}.b")
    target.run(*(f"INSERT INTO {database}.{node}.d(time, v) VALUES (1, 1)" for node in "abc"))

    def paths(name: str, kind: int) -> list[str]:
        request = client().TSQueryTemplateReq(target.admin.session, name, kind)
        listed = target.admin.call("querySchemaTemplate", request).measurements
        return [path.removeprefix(f"{database}.") for path in listed if path.startswith(f"{database}.")]

    assert (paths("*", SET_ON), paths("*", USING)) == (["a", "b"], ["a.d", "b.d"])
    assert (paths(first, SET_ON), paths(first, USING)) == (["a"], ["a.d"])


@pytest.mark.parametrize("aligned", [False, True])
def test_a_call_can_create_a_template_without_measurements(target: Target, aligned: bool) -> None:
    name = unique("template")
    serialized = struct.pack(">i", len(name)) + name.encode() + bytes([aligned])
    target.run(create_statement(serialized))
    assert text_rows(target.admin, f"SHOW NODES IN DEVICE TEMPLATE {name}") == []
    assert (name,) in text_rows(target.admin, "SHOW DEVICE TEMPLATES")


@pytest.mark.parametrize(
    ("alias", "current", "older"), [("plain", "plain", "plain"), ("`a.b`", "`a.b`", '"a.b"'), ("`a-b`", "`a-b`", "a-b")]
)
def test_aliases_are_quoted_as_the_client_would_write_them(
    target: Target, alias: str, current: str, older: str
) -> None:
    path = f"{new_database(target)}.d.v"
    target.run(f"CREATE TIMESERIES {path} INT32", f"ALTER TIMESERIES {path} UPSERT ALIAS={alias}")
    assert series_of(target, path)[path][0] == current
    with closing(connect(target.port, dialect=V0_12)) as old:
        assert text_rows(old, f"SHOW TIMESERIES {path}")[0][1] == older


@pytest.mark.parametrize("dialect", [V0_12, V0_13, V1_0])
def test_create_timeseries_warns_that_lossy_compression_is_not_supported(target: Target, dialect: Dialect) -> None:
    device = f"{new_database(target)}.d"
    with closing(connect(target.port, dialect=dialect)) as connection:

        def create(name: str, properties: dict[str, str] | None) -> str:
            request = client().TSCreateTimeseriesReq(connection.session, f"{device}.{name}", 1, 0, 0, properties)
            status = connection.call("createTimeseries", request)
            connection.raise_for_status(status)
            return str(status.message)

        assert "not supported" in create("lossy", {"LOSS": "SDT", "COMPDEV": "2"})
        assert "not supported" not in create("plain", None)
        statement = f"CREATE TIMESERIES {device}.{{}} WITH DATATYPE=INT32, ENCODING=PLAIN"
        assert "not supported" in str(connection.execute(statement.format("a") + ", LOSS=SDT, COMPDEV=2"))
        assert "not supported" not in str(connection.execute(statement.format("b")))
    target.run(*(f"INSERT INTO {device}(time, lossy) VALUES ({time}, 7)" for time in range(5)), "FLUSH")
    assert text_rows(target.admin, f"SELECT count(lossy) FROM {device}") == [(5,)]


def test_float_is_inferred_for_modern_clients_only_with_exact_infer_types(target: Target) -> None:
    def inferred() -> list[str]:
        device = f"{new_database(target)}.d"
        target.run("LOAD CONFIGURATION", f"INSERT INTO {device}(time, a, b) VALUES (1, 1, 1.5)")
        return [row[2] for row in series_of(target, f"{device}.*").values()]

    assert inferred() == ["DOUBLE", "DOUBLE"]
    conf = target.cluster.member(1).conf / "iotdb-engine.properties"
    conf.write_text("exact_infer_types=true\n")
    try:
        assert inferred() == ["FLOAT", "FLOAT"]
    finally:
        conf.unlink()
        target.run("LOAD CONFIGURATION")
