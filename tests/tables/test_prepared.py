"""Prepared statements of table sessions, by their calls and in SQL. A parameter must behave like its literal."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.prepared import NamedStatements, PreparedText, prepared_error
from iotdb_cluster.rpc.session_memory import PortMemory, SessionMemory
from iotdb_cluster.table_sql.execute import plan_cache
from tests.support.processes import Processes
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.tsblocks import TsBlockReader
from tests.table_sql.agree import TableClient

SETUP = (
    "CREATE DATABASE plant",
    "CREATE TABLE t(k TAG, i INT32, f FLOAT, b BOOLEAN, x BLOB, dt DATE)",
    "INSERT INTO t VALUES (1, 'a', 30, 0.1, true, X'00ff', '2025-01-02'), (2, 'a', null, 2.5, false, null, null), "
    "(3, 'it''s', -25, 6, null, X'', null), (4, 'b_', 20, 7, true, null, '2025-03-04')",
)
# Each query runs with several lists of values in turn, so that a cached plan must not keep the earlier ones.
QUERIES = {
    "SELECT ?": [
        (0,),
        (7,),
        (-7,),
        (1 << 40,),
        (-1 << 63,),
        (1.5,),
        (-1e300,),
        ("",),
        ("'?' $1 \\",),
        ("\0",),
        (None,),
    ],
    "SELECT i FROM t WHERE i>? ORDER BY 1": [(25,), (10,), (-30,), (19.5,), (None,), (1 << 40,)],
    "SELECT i FROM t WHERE k = ? ORDER BY 1": [("a",), ("it's",), ("' OR ''='",), (None,)],
    "SELECT i FROM t WHERE k IN (?, ?) AND b = ? ORDER BY 1": [("a", "a", True), ("a", "b_", True), ("a", None, False)],
    "SELECT i FROM t WHERE ? IS NULL OR k = ? ORDER BY 1": [(None, None), ("a", "a")],
    "SELECT i FROM t WHERE ? ORDER BY 1": [(True,), (False,)],
    "SELECT i FROM t WHERE time BETWEEN ? AND ? ORDER BY 1": [(1, 2), (3, 9), (-5, "1970-01-01T00:00:00.003")],
    "SELECT i FROM t WHERE x = ? OR dt = ? ORDER BY 1": [(b"\0\xff", "2025-03-04"), (b"", "2000-01-01")],
    "SELECT i FROM t WHERE k LIKE ? ESCAPE ? ORDER BY 1": [("%!_", "!"), ("_", "#")],
    "SELECT i FROM t ORDER BY time LIMIT ? OFFSET ?": [(1, 0), (2, 2), (0, 0)],
    "SELECT i-?, -?, round(f, ?), substring(k, ?) FROM t ORDER BY time": [(-1, -2, 0, 1), (1, 2, 1, 1)],
    "SELECT i / ?, count(*) FROM t GROUP BY i / ? ORDER BY 1": [(20, 20), (5, 5)],
    "SELECT i FROM t WHERE time = 2 FILL METHOD CONSTANT ?": [(5,), (-6,)],
    "SELECT (SELECT max(i) FROM t WHERE i < ?), (SELECT max(i) FROM t WHERE i < ?)": [(25, 25), (25, 0)],
    "SELECT hour(time AT TIME ZONE ?), repeat(k, ?) FROM t WHERE i = 30": [("Asia/Tokyo", 2), ("UTC", 3)],
}


def literal(value: Any) -> str:
    if isinstance(value, str):
        return "'" + value.replace("'", "''") + "'"
    return f"X'{value.hex()}'" if isinstance(value, bytes) else "null" if value is None else repr(value)


def encoded(*values: Any) -> bytes:
    """Encode parameters as the JDBC driver does."""
    data = struct.pack(">i", len(values))
    for value in values:
        if isinstance(value, str | bytes):
            code, content = (11, value.encode()) if isinstance(value, str) else (10, value)
            data += struct.pack(">bi", code, len(content)) + content
        elif value is None:
            data += b"\7"
        else:
            code, form = {bool: (0, "?"), int: (2, "q"), float: (4, "d")}[type(value)]
            data += struct.pack(f">b{form}", code, value)
    return data


def decoded(cell: Any) -> Any:
    return cell.decode(errors="surrogateescape") if isinstance(cell, bytes) else cell


class PreparingClient(TableClient):
    """A table client with the calls of prepared statements."""

    def prepare(self, text: str, name: str = "p") -> int:
        return int(self.call("prepareStatement", idl().TSPrepareReq(self.session, text, name)).parameterCount)

    def execute(self, data: bytes, name: str = "p") -> list[tuple[Any, ...]]:
        response = self.call("executePreparedStatement", idl().TSExecutePreparedReq(self.session, name, data))
        blocks = [TsBlockReader(block).block()[2] for block in response.queryResult or ()]
        return [tuple(map(decoded, row)) for columns in blocks for row in zip(*columns, strict=True)]


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with Processes(tmp_path_factory.mktemp("prepared"), nodes=1) as node:
        root = TableClient(node.ports[0], "plant")
        with closing(root.connection):
            for text in SETUP:
                root.start(text)
        yield node.ports[0]
        assert node.complaints() == []


@pytest.fixture
def client(port: int) -> Iterator[PreparingClient]:
    client = PreparingClient(port, "plant", "UTC")
    with closing(client.connection):
        yield client


@pytest.mark.parametrize("query", QUERIES)
def test_parameters_give_the_results_of_their_literals(client: PreparingClient, query: str) -> None:
    assert client.prepare(query) == query.count("?")
    client.start(f"PREPARE Named FROM {query};")
    for values in QUERIES[query] * 2:
        literals = list(map(literal, values))
        expected = client.query(query.replace("?", " {} ").format(*literals))
        assert client.execute(encoded(*values)) == expected[1], values
        assert client.query(f"EXECUTE named USING {', '.join(literals)}") == expected, values
        assert client.query(f"EXECUTE IMMEDIATE {literal(query)} USING {', '.join(literals)};") == expected, values


def test_values_without_a_literal_are_exact(client: PreparingClient) -> None:
    client.prepare("SELECT ?, ?, ?, ? FROM t WHERE f = ?")
    data = struct.pack(">ibdbdbibibf", 5, 4, math.nan, 4, -math.inf, 1, -3, 9, 20240229, 3, 0.1)
    assert repr(client.execute(data)) == "[(nan, -inf, -3, 20240229)]"


def test_arguments_can_be_times_and_durations(client: PreparingClient) -> None:
    arguments = "1s, 1970-01-01T00:00:03.5, DATE '2024-02-29', TIMESTAMP '1970-01-01 00:00:02'"
    assert client.query(f"EXECUTE IMMEDIATE 'SELECT date_bin(?, ?), ?, ?' USING {arguments}")[1] == [
        (3000, 20240229, 2000)
    ]


def test_quotes_and_comments_have_no_markers(client: PreparingClient) -> None:
    assert client.prepare("""SELECT '?' AS "?", /* ? */ E'\\'?', $$?$$, ? -- ?""") == 1
    assert client.execute(encoded(1)) == [("?", "'?", "?", 1)]


def test_changes_take_parameters(client: PreparingClient) -> None:
    client.start("CREATE TABLE written(k TAG, d DOUBLE, x BLOB)")
    client.prepare("INSERT INTO written VALUES (?, ?, ?, ?), (? + 1, 'b', ?, null)")
    client.execute(encoded(1, "it's", 0.1, b"\xff", 1, None))
    client.start("EXECUTE IMMEDIATE 'INSERT INTO written SELECT time, ?, f, x FROM t WHERE i = ?' USING 'c', 20")
    rows = [(1, "it's", 0.1, decoded(b"\xff")), (2, "b", None, None), (4, "c", 7.0, None)]
    assert client.query("SELECT * FROM written ORDER BY time")[1] == rows
    client.prepare("UPDATE written SET d = d-?, x = ? WHERE k = ?", "update")
    client.prepare("DELETE FROM written WHERE k = ? AND time < ?", "delete")
    for values in ((-1, b"", "it's"), (-2, b"\1", "it's"), (math.inf, None, "c")):
        client.execute(encoded(*values), "update")
    for values in (("' OR ''='", 9), ("b", 9), ("c", 4)):
        client.execute(encoded(*values), "delete")
    assert client.query("SELECT d, x FROM written ORDER BY time")[1] == [(3.1, "\1"), (-math.inf, None)]


def test_explain_shows_the_plan_of_the_literals(client: PreparingClient) -> None:
    client.prepare("SELECT i FROM t WHERE k = ? AND time > ?")
    plan = client.query("EXPLAIN SELECT i FROM t WHERE k = 'a' AND time > 1")
    assert client.query("EXPLAIN EXECUTE p USING 'a', 1") == plan


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("PREPARE p FROM SELECT 2", "already exists"),
        ("PREPARE q FROM SELECT 'open", "unclosed string"),
        ("PREPARE q FROM SELECT $1", "instead of"),
        ("PREPARE q FROM EXECUTE q", "cannot be prepared"),
        ("PREPARE q FROM CREATE VIEW v AS SELECT i FROM t WHERE i = ?", "cannot have parameters"),
        ("EXPLAIN EXECUTE IMMEDIATE 'DELETE FROM t'", "syntax error|not supported"),
        ("CREATE VIEW v AS SELECT i FROM t WHERE i = $1", "no parameter"),
        ("EXECUTE p", "expected 1, got 0"),
        ("EXECUTE p USING -1", "LIMIT needs a number"),
        ("EXECUTE p USING 'a'", "LIMIT needs a number"),
        ("EXECUTE q", "does not exist"),
        ("DEALLOCATE PREPARE q", "does not exist"),
        ("EXECUTE IMMEDIATE 'SELECT ?' USING X'0g'", "not a BLOB"),
        ("EXECUTE IMMEDIATE 'SELECT ?' USING 99999999999999999999", "out of the range"),
    ],
)
def test_mistakes_are_explained(client: PreparingClient, text: str, message: str) -> None:
    client.prepare("SELECT i FROM t LIMIT ?")
    with pytest.raises(RequestRefused, match=message):
        client.start(text)


def test_malformed_parameters_are_refused(client: PreparingClient) -> None:
    client.prepare("SELECT ?, ?")
    valid = encoded(1, "ab")
    for data in (*(valid[:end] for end in range(1, len(valid))), valid + b"\0", valid[:-1] + b"\xff", b"\0\0\0\1\x63"):
        with pytest.raises(RequestRefused) as refusal:
            client.execute(data)
        assert refusal.value.code == 303, data


def test_batch_cannot_hide_an_update_in_execute(client: PreparingClient) -> None:
    request = idl().TSExecuteBatchStatementReq(client.session, ["/**/ EXECUTE IMMEDIATE 'UPDATE t SET i = i + 1'"])
    assert "part of a batch" in client.connection.call("executeBatchStatement", request).subStatus[0].message


def test_each_way_of_closing_frees_the_name(client: PreparingClient) -> None:
    for method, request in (
        ("deallocatePreparedStatement", idl().TSDeallocatePreparedReq(client.session, "p")),
        ("closeOperation", idl().TSCloseOperationReq(client.session, None, 1, "p")),
        ("executeStatementV2", idl().TSExecuteStatementReq(client.session, "DEALLOCATE PREPARE p", 1)),
    ):
        client.prepare("SELECT 1")
        client.call(method, request)
        with pytest.raises(RequestRefused, match="does not exist"):
            client.execute(encoded())


def test_statements_are_private_and_follow_privileges(client: PreparingClient, port: int) -> None:
    client.start("CREATE USER anna 'secret'")
    client.start("GRANT SELECT ON t TO USER anna")
    client.prepare("SELECT 0")
    anna = PreparingClient(port, "plant", user="anna", password="secret")
    with closing(anna.connection):
        anna.prepare("SELECT i FROM t WHERE time = ?")
        assert anna.execute(encoded(1)) == [(30,)]
        client.start("REVOKE SELECT ON t FROM USER anna")
        with pytest.raises(RequestRefused) as refusal:
            anna.execute(encoded(1))
    assert refusal.value.code == 803


def test_memory_of_statements_is_limited_and_returned() -> None:
    account = BudgetAccount("statements", lambda: 10_000)
    statements = NamedStatements(SessionMemory(PortMemory(account, "they", "close some", prepared_error), "anna", 0))
    statement = PreparedText(" " * 3_000, 0)
    statements.add("a", statement)
    with pytest.raises(CallerError, match="close some"):
        statements.add("b", statement)
    statements.remove("a")
    statements.add("b", statement)
    statements.clear()
    assert account.measure() == 0


def test_executions_share_one_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        for text in SETUP:
            sql(text)
        query = "EXECUTE IMMEDIATE 'SELECT i FROM t WHERE k = ? AND time >= ?' USING "
        assert sql(query + "'it''s', 2") == [(-25,)]
        monkeypatch.setattr(plan_cache, "late_translation", lambda *_: pytest.fail("the query was planned again"))
        assert sql(query + "'b_', 3") == [(20,)]
        with pytest.raises(CallerError, match="use EXECUTE IMMEDIATE"):  # like REST, this session keeps nothing
            sql("PREPARE p FROM SELECT 1")


def test_rejected_insert_is_reported_by_doctor() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        for text in SETUP:
            sql(text)
        text = "EXECUTE IMMEDIATE 'INSERT INTO t(time, i) VALUES (9, ?)' USING 'many'"
        with pytest.raises(CallerError) as refusal:
            sql(text)
        sql.service.rejected_writes.add_statements([text], sql.session, refusal.value)
        assert len(list(sql.service.rejected_writes.findings())) == 1


def test_show_functions_lists_what_jdbc_asks_for() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        assert ("LN", "built-in scalar function") in [row[:2] for row in SqlSession(trial)("SHOW FUNCTIONS")]
