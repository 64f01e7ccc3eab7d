"""`iotdb sql`, import, export, REST and the console's routes with tables."""

import gzip
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests

from iotdb_cluster.cli.main import main
from iotdb_cluster.cli.shell.splitter import split_statements
from tests.support.processes import Processes

T0 = 1_700_000_000_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with Processes(tmp_path_factory.mktemp("tables"), nodes=1) as started:
        yield started
    assert started.complaints() == []


def run(cluster: Processes, command: str, *arguments: object) -> int:
    try:
        return main([command, "-p", str(cluster.ports[0]), *map(str, arguments)]) or 0
    except SystemExit as ended:
        return ended.code


def post(cluster: Processes, path: str, **body: object) -> dict:
    return requests.post(
        f"http://127.0.0.1:{cluster.member(1).web_port}{path}", json=body, auth=("root", "root")
    ).json()


def rows(cluster: Processes, database: str, sql: str) -> list[list]:
    response = post(cluster, "/rest/table/v1/query", database=database, sql=sql)
    assert "values" in response, response
    return response["values"]


def test_table_rows_inserted_by_rest_are_returned_by_rest_and_console(cluster: Processes) -> None:
    assert post(cluster, "/rest/table/v1/nonQuery", sql="CREATE DATABASE web")["code"] == 200
    tablet = {
        "database": "Web",
        "table": "t",
        "column_names": ["site", "model", "v"],
        "column_categories": ["TAG", "ATTRIBUTE", "FIELD"],
        "data_types": ["STRING", "STRING", "DOUBLE"],
        "timestamps": [1, 2],
        "values": [["a", "x,y", 1.5], ["b", None, None]],
    }
    assert post(cluster, "/rest/table/v1/insertTablet", **tablet)["code"] == 200
    assert post(cluster, "/rest/table/v1/insertTablet", **tablet | {"values": [["a"], ["b"]]})["code"] == 305
    query = "SELECT time, site, model, v FROM t ORDER BY time"
    assert post(cluster, "/rest/table/v1/query", database="web", sql=query) == {
        "column_names": ["time", "site", "model", "v"],
        "data_types": ["TIMESTAMP", "STRING", "STRING", "DOUBLE"],
        "values": [[1, "a", "x,y", 1.5], [2, "b", None, None]],
    }
    first = post(cluster, "/console/table-query", database="web", sql=query, row_limit=1)
    assert (first["values"], first["more"]) == ([[1], ["a"], ["x,y"], [1.5]], True)


def test_sql_command_creates_and_queries_tables(cluster: Processes, capsys: pytest.CaptureFixture[str]) -> None:
    script = "CREATE DATABASE sh; USE sh; CREATE TABLE t (d TAG, v INT32); INSERT INTO t VALUES (1, 'a', 7)"
    assert run(cluster, "sql", "--tables", "-e", script) == 0
    capsys.readouterr()
    assert run(cluster, "sql", "-d", "sh", "--format", "csv", "-e", "WITH a AS (SELECT v FROM t)\nSELECT v FROM a") == 0
    assert capsys.readouterr().out.split() == ["v", "7"]
    assert run(cluster, "sql", "-d", "missing", "-e", "SHOW TABLES") == 1


def test_shell_does_not_split_statement_at_join_or_union_line() -> None:
    lines = ["SELECT * FROM a", "LEFT JOIN", "b ON a.d = b.d", "UNION ALL", "SELECT * FROM c", "SHOW TABLES"]
    assert list(split_statements(lines)) == ["\n".join(lines[:5]), "SHOW TABLES"]


@pytest.mark.parametrize("form", ["csv", "jsonl", "parquet"])
def test_export_and_import_keep_all_rows(cluster: Processes, tmp_path: Path, form: str) -> None:
    columns = "(site TAG, model ATTRIBUTE, n INT64, note STRING, day_of DATE, raw BLOB)"
    values = f"({T0}, 'a', 'm', {2**53 + 1}, 'x,\"y', '2024-02-29', X'00ff'), ({T0}, null, null, 2, null, null, null)"
    script = f"CREATE DATABASE {form}; USE {form}; CREATE TABLE a {columns}; CREATE TABLE b {columns}"
    assert run(cluster, "sql", "--tables", "-e", script, "-e", f"INSERT INTO a VALUES {values}") == 0
    file = tmp_path / f"a.{form}"
    assert run(cluster, "export", "--database", form, "a", "-o", file) == 0
    assert run(cluster, "import", "--database", form, "--table", "b", file) == 0
    original, copy = (rows(cluster, form, f"SELECT * FROM {table} ORDER BY n") for table in "ab")
    assert (len(original), copy) == (2, original)


def test_table_import_requires_tag_option_for_rows_with_equal_timestamps(cluster: Processes, tmp_path: Path) -> None:
    file = tmp_path / "new.csv"
    file.write_text(f"time,Site,v\n{T0},a,1.5\n{T0},b,2.5\n")
    arguments = "--database", "fresh", "--table", "t", file
    assert run(cluster, "import", *arguments) != 0
    assert run(cluster, "import", "--tag", "Site", *arguments) == 0
    assert rows(cluster, "fresh", "SELECT time, site, v FROM t ORDER BY v") == [[T0, "a", 1.5], [T0, "b", 2.5]]


def test_line_protocol_import_stores_valid_lines_and_saves_rejected_ones(cluster: Processes, tmp_path: Path) -> None:
    lines = [f"°C,room=r{row % 9} value={row}.5,note={json.dumps(str(row))} {T0 + row}" for row in range(30_000)]
    bad = {2: "°C value=", 29_000: f"°C value=true {T0}", 29_001: "°C value=1"}
    lines += [f"°c value=1 {T0}", f"°C Value=2 {T0}"]
    for number, line in bad.items():
        lines[number - 1] = line
    file = tmp_path / "home.lp.gz"
    file.write_bytes(gzip.compress("\n".join(lines).encode(), 1))
    assert run(cluster, "import", "--database", "home", "--time-format", "ms", file) != 0
    assert (tmp_path / "home.lp.gz.failed").read_text().splitlines() == list(bad.values())
    total = sum(row + 0.5 for row in range(30_000) if row + 1 not in bad)
    assert rows(cluster, "home", 'SELECT count(note), sum(value), sum(value__2) FROM "°C"') == [[29_997, total, 2]]
    assert rows(cluster, "home", 'SELECT value FROM "°c__2"') == [[1]]
