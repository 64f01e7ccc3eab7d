"""A node streams large results, and no interface presents a failed one as complete."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest

from bench.harness.http import AUTHORIZATION
from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.import_export.exporter import write_pages
from iotdb_cluster.cli.import_export.files.writers import ExportStyle
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode
from iotdb_cluster.cli.shell.shell import Shell
from iotdb_cluster.dialects import CURRENT_DIALECT
from tests.support.processes import Processes
from tests.support.write_interfaces import connect, until

pytestmark = pytest.mark.slow

HEADERS = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}
ROWS, NOTE = 300, "x" * 1_000
PAIRS = "SELECT a.n, b.n, a.note FROM d.t a, d.t b"  # 90 MB
FAILS_LATE = "SELECT 1 / (a.n * b.n * c.n - 299 * 299 * 9) AS v FROM d.t a, d.t b, d.t c WHERE c.n < 10"


@contextmanager
def post(node: LoopbackNode, sql: str, route: str = "table/v1/query", rows: int = 10**9) -> Iterator[HTTPResponse]:
    with closing(HTTPConnection("127.0.0.1", node.web_port, 60)) as connection:
        connection.request("POST", f"/rest/{route}", json.dumps({"sql": sql, "row_limit": rows}), HEADERS)
        with connection.getresponse() as response:
            yield response


def call(node: LoopbackNode, *arguments: Any, **options: Any) -> Any:
    with post(node, *arguments, **options) as response:
        return json.load(response)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoopbackNode]:
    with Processes(tmp_path_factory.mktemp("large"), nodes=1, web_max_requests=1) as cluster:
        rows = ", ".join(f"({number}, {number}, '{NOTE}')" for number in range(ROWS))
        for sql in ("CREATE DATABASE d", "CREATE TABLE d.t (n INT64, note TEXT)", f"INSERT INTO d.t VALUES {rows}"):
            assert call(cluster.member(1), sql, "table/v1/nonQuery")["code"] == 200
        yield cluster.member(1)
        assert cluster.complaints() == []


def test_streamed_result_is_complete_and_does_not_block_other_requests(node: LoopbackNode) -> None:
    with post(node, PAIRS) as response:
        assert response.chunked
        assert call(node, "SELECT count(*) FROM d.t")["values"] == [[ROWS]]
        assert sorted(json.load(response)["values"]) == [[a, b, NOTE] for a in range(ROWS) for b in range(ROWS)]


def test_a_killed_stream_is_neither_valid_http_nor_valid_json(node: LoopbackNode) -> None:
    with post(node, PAIRS) as response:
        assert call(node, "KILL ALL QUERIES", "v2/nonQuery")["code"] == 200
        with pytest.raises(IncompleteRead) as cut:
            response.read()
    assert "was killed" in json.loads(cut.value.partial.splitlines()[-1])["message"]
    with pytest.raises(json.JSONDecodeError):
        json.loads(cut.value.partial)


def test_the_row_limit_is_an_error_before_and_during_a_stream(node: LoopbackNode) -> None:
    assert call(node, PAIRS, rows=20_000)["code"] == 708
    with pytest.raises(IncompleteRead) as cut:
        call(node, PAIRS, rows=ROWS**2 - 1)
    assert json.loads(cut.value.partial.splitlines()[-1])["code"] == 708


def test_a_disconnect_ends_the_query(node: LoopbackNode) -> None:
    with post(node, PAIRS):
        assert PAIRS in str(call(node, "SHOW QUERIES", "v2/query"))
    assert until(lambda: PAIRS not in str(call(node, "SHOW QUERIES", "v2/query")))


def test_a_fetch_that_is_repeated_after_a_failure_fails_too(node: LoopbackNode) -> None:
    with closing(connect(node.client_port, tables=True)) as session:
        query_id = session.execute(FAILS_LATE).query_id
        with pytest.raises(RequestRefused, match="zero"):
            all(session.fetch(FAILS_LATE, query_id, True).moreData for _ in range(ROWS**2))
        with pytest.raises(RequestRefused):
            session.fetch(FAILS_LATE, query_id, True)


def test_a_failed_export_to_a_pipe_is_not_valid_parquet(
    node: LoopbackNode, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    with closing(connect(node.client_port, tables=True)) as session:
        pages = session.execute(FAILS_LATE).pages()
        with pytest.raises(RequestRefused, match="zero"):
            write_pages(pages, None, "parquet", ExportStyle())
    written = capfdbinary.readouterr().out
    assert written.startswith(b"PAR1")
    with pytest.raises(pa.ArrowInvalid):
        pyarrow.parquet.read_metadata(io.BytesIO(written))


def test_the_shell_reports_a_failure_after_the_first_page(node: LoopbackNode) -> None:
    def kill(_: str) -> str:
        call(node, "KILL ALL QUERIES", "v2/nonQuery")
        return ""

    output, errors = io.StringIO(), io.StringIO()
    options = {"dialect": CURRENT_DIALECT, "fallback": False, "page_rows": 4_000, "prompt": kill, "tables": True}
    with closing(Shell(lambda _: connect(node.client_port, tables=True), output, errors, **options)) as shell:
        assert not shell.run("SELECT a.n FROM d.t a, d.t b")
    assert "was killed" in errors.getvalue()
    assert output.getvalue().count("\n") > 4_000
    assert "Total line number" not in output.getvalue()
