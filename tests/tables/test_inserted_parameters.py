"""A parameter of INSERT is bound without a query, and stores what the query for `(?)` computes."""

from __future__ import annotations

import random
import struct
from collections.abc import Iterator
from itertools import count
from unittest.mock import Mock

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.rpc.clients.parameters import decode_parameters
from iotdb_cluster.rpc.prepared import NamedStatements
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.parsing.parser import parse_statement
from iotdb_cluster.tables.statements import ExecuteStatement
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

TYPES = ("STRING", "INT32", "INT64", "FLOAT", "DOUBLE", "BOOLEAN", "BLOB", "DATE", "TIMESTAMP")
USUAL = (
    "null, TRUE, 1, 007, - /* , */ 5, +20250401, -9223372036854775808, 1.50, -0.0, .1e-320, 1e39, 1e999, '', "
    "'it''s $1', "
    "'20250401', 'é\0', '2025-01-02', x '0aFF', DATE '2024-02-29', 2025-03-30T02:30:00, 2025-10-26 02:30, 2025/1/2, "
    "2025.01.02, TIMESTAMP '1969-12-31T23:59:59.9995Z', 2025-01-02T03:04:05.6+0530"
)
UNUSUAL = (
    "9223372036854775808, X'0', X'0 a', DATE '2025-02-30', DATE '20250102', DATE '2025-1-2', "
    "2025-02-30, 1h, TIMESTAMP 'x'"
)
_times = count()


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, 1, replication=1) as cluster:
        SqlSession(cluster)("CREATE DATABASE plant")
        SqlSession(cluster)(f"CREATE TABLE t ({', '.join(f'c_{kind} {kind}' for kind in TYPES)})")
        yield cluster


def arguments(text: str) -> tuple[BoundParameter, ...]:
    statement = parse_statement(f"EXECUTE p USING {text}", ParseContext(), None)
    assert isinstance(statement, ExecuteStatement)
    return statement.parameters


def binary_parameters() -> tuple[BoundParameter, ...]:
    rng = random.Random(1)
    values = [bytes([code]) + rng.randbytes(size) for code, size in [(1, 4), (2, 8), (3, 4), (4, 8), (8, 8)] * 2]
    values += [struct.pack(">bf", 3, float(text)) for text in ("0.1", "nan", "-inf")]
    return decode_parameters(len(values).to_bytes(4) + b"".join(values))


def test_each_parameter_stores_the_value_of_its_query_in_each_type(trial: Trial) -> None:
    sql = SqlSession(trial)
    sql.session.zone = "Europe/Berlin"
    sql.session.prepared = NamedStatements(Mock())
    for name, marker in ("direct", "?"), ("queried", "(?)"):
        sql(f"PREPARE {name} FROM INSERT INTO t VALUES (?{f', {marker}' * len(TYPES)})")

    def outcome(name: str, parameter: BoundParameter) -> str:
        time = next(_times)
        parameters = (*arguments(str(time)), *[parameter] * len(TYPES))
        options = {"fetch_rows": 1, "timeout_ms": 0, "query_id": sql.service.next_query_id()}
        message = ""
        try:
            trial.run(sql.service.handler.execute_prepared(sql.session, name, parameters, **options))
        except CallerError as error:
            message = error.message
        return repr((message, [row[1:] for row in sql(f"SELECT * FROM t WHERE time = {time}")]))

    parameters = (*arguments(USUAL), *arguments(UNUSUAL), *binary_parameters())
    direct, queried = ({each: outcome(name, each) for each in parameters} for name in ("direct", "queried"))
    assert direct == queried


def test_only_expressions_need_a_query_and_it_gets_only_their_parameters(
    trial: Trial, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql = SqlSession(trial)
    queries = trial.nodes[1].coordinator.table_queries
    monkeypatch.setattr(queries, "execute", execute := Mock(wraps=queries.execute))
    rows = ", ".join(f"({next(_times)}, ?)" for _ in arguments(USUAL))
    rows += ", (?, concat(?, ''$1?'' /* $2 */, ?))"
    with pytest.raises(CallerError, match="'0aff' does not fit"):
        sql(f"EXECUTE IMMEDIATE 'INSERT INTO t(time, c_string) VALUES {rows}' USING {USUAL}, -1, 'a', 'b'; -- done")
    assert [len(call.args[0].parameters) for call in execute.call_args_list] == [2]
    assert sql("SELECT c_string FROM t WHERE time = -1") == [("a$1?b",)]
    with pytest.raises(CallerError, match=r"there is no parameter \$1"):
        sql("INSERT INTO t(time, c_string) VALUES ($1, 'a')")


@pytest.mark.parametrize("text", ["", "1,", "1, ", "1 2", "1 + 1", "nullx", "'a", "1; 2", "-'a'"])
def test_malformed_arguments_are_refused(text: str) -> None:
    with pytest.raises(CallerError, match="USING takes literals"):
        arguments(text)
