"""INSERT statements of 1.0+ clients on three nodes. Values and status codes match Apache IoTDB 2.0.1."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator

import pytest

from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

pytest.importorskip("iotdb.thrift.rpc.TSIService")

INTO = "INSERT INTO root.ins.d"
Execute = Callable[[str], list[str]]


@pytest.fixture(scope="module")
def execute(cluster: Processes) -> Iterator[Execute]:
    """A function that runs statements on the nodes in turn. SELECT, SHOW and CREATE use a 0.12 session."""
    pytest.importorskip("thrift")
    modern = [TranscriptSession("127.0.0.1", port, {"version": "V_1_0"}) for port in cluster.ports]
    legacy = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    turns = itertools.cycle(modern)

    def run_sql(statement: str) -> list[str]:
        peer = legacy if statement.startswith(("SELECT", "SHOW", "CREATE")) else next(turns)
        lines: list[str] = peer.run_sql(statement)
        return lines

    yield run_sql
    for peer in (*modern, legacy):
        peer.close()


def code(result: list[str]) -> str:
    return result[0]


def test_insert_infers_the_types_of_new_series_from_literals(execute: Execute) -> None:
    text = "(time, a, b, c, d, e, f, g) VALUES (1, 1, 1.5, true, 'x', 10000000000, 1e2, 2024-01-01)"
    assert execute(f"INSERT INTO root.ins.new{text}") == ["ok"]
    shown = [line.split(" | ") for line in execute("SHOW TIMESERIES root.ins.new")[1:]]
    assert [(row[0][-2], *row[3:6]) for row in shown] == [
        ("a", '"DOUBLE"', '"GORILLA"', '"LZ4"'),
        ("b", '"DOUBLE"', '"GORILLA"', '"LZ4"'),
        ("c", '"BOOLEAN"', '"RLE"', '"LZ4"'),
        ("d", '"TEXT"', '"PLAIN"', '"LZ4"'),
        ("e", '"DOUBLE"', '"GORILLA"', '"LZ4"'),
        ("f", '"DOUBLE"', '"GORILLA"', '"LZ4"'),
        ("g", '"INT64"', '"TS_2DIFF"', '"LZ4"'),
    ]


def test_insert_rejects_values_of_the_wrong_type_and_stores_the_others(execute: Execute) -> None:
    for name, kind in (("i", "INT32"), ("l", "INT64"), ("d", "DOUBLE"), ("b", "BOOLEAN"), ("t", "TEXT")):
        assert execute(f"CREATE TIMESERIES root.ins.d.{name} WITH DATATYPE={kind}, ENCODING=PLAIN") == ["ok"]
    assert execute(f"{INTO}(time, i, l, t) VALUES (1, 1.5, 2.5, 3), (2, 1, 2.5, 4), (3, 1, 2, 5)") == [
        "error 507",
        "# Fail to insert measurements [i, l] caused by [data type is not consistent, input 1.5, registered INT32, "
        "data type is not consistent, input 2.5, registered INT64]",
    ]
    for wrong in ("i) VALUES (9, 2147483648)", "i) VALUES (9, true)", "d) VALUES (9, '1.5')", "d) VALUES (9, 1e400)"):
        assert code(execute(f"{INTO}(time, {wrong}")) == "error 507"
    assert execute(f"{INTO}(time, b) VALUES (9, 'true')") == [
        "error 507",
        "# Fail to insert measurements [b] caused by [The BOOLEAN should be true/TRUE, false/FALSE or 0/1]",
    ]
    assert execute(f"{INTO}(time, b, d) VALUES (3, 0, 123456789012345678), (4, TRUE, NaN)") == ["ok"]
    assert execute("SELECT i, l, d, b, t FROM root.ins.d")[1:] == [
        '1 | null | null | null | null | "3"',
        '2 | 1 | null | null | null | "4"',
        '3 | 1 | 2 | 1.2345678901234568e+17 | false | "5"',
        "4 | null | null | nan | true | null",
    ]


def test_inserting_null_stores_no_point_and_creates_no_series(execute: Execute) -> None:
    assert execute("INSERT INTO root.ins.n(time, a, b) VALUES (1, null, 1), (2, 5, null), (3, null, null)") == ["ok"]
    assert execute("INSERT INTO root.ins.n(time, a) VALUES (1, null)") == ["ok"]
    assert execute("INSERT INTO root.ins.n(time, a, c) VALUES (4, 6, null)") == [
        "error 507",
        "# Fail to insert measurements [c] caused by [Path [root.ins.n.c] does not exist]",
    ]
    assert execute("SELECT * FROM root.ins.n") == [
        "Time:INT64 | root.ins.n.a:DOUBLE | root.ins.n.b:DOUBLE",
        "1 | null | 1.0",
        "2 | 5.0 | null",
        "4 | 6.0 | null",
    ]


def test_value_with_the_earliest_timestamp_decides_the_series_type(execute: Execute) -> None:
    assert execute("INSERT INTO root.ins.first(time, a, b) VALUES (3, 1, 'x'), (1, 'y', null), (2, 2, 5)") == [
        "error 507",
        "# Fail to insert measurements [b] caused by [data type is not consistent, input 'x', registered DOUBLE]",
    ]
    assert execute("SELECT a, b FROM root.ins.first") == [
        "Time:INT64 | root.ins.first.a:TEXT | root.ins.first.b:DOUBLE",
        '1 | "y" | null',
        '2 | "2" | 5.0',
        '3 | "1" | null',
    ]


def test_insert_rejects_timestamps_too_large_for_millisecond_precision(execute: Execute) -> None:
    assert execute("INSERT INTO root.ins.t(time, a) VALUES (10000000000000, 1)") == ["ok"]
    assert code(execute("INSERT INTO root.ins.t(time, a) VALUES (1, 1), (10000000000001, 1)")) == "error 701"
    assert execute("SELECT a FROM root.ins.t")[1:] == ["10000000000000 | 1.0"]


def test_insert_with_thousands_of_rows_is_stored_in_full(execute: Execute) -> None:
    """An INSERT statement with thousands of rows is stored in full.

    The statement is too long to parse on the event loop, and spans several time partitions.
    """
    rows = ", ".join(f"({i * 3_600_000}, {i / 7}, 'text {i}', {i})" for i in range(8_000))
    assert execute(f"INSERT INTO root.ins.many(time, a, b, c) VALUES {rows}") == ["ok"]
    assert execute("SELECT count(a), count(b), last_value(b), sum(c) FROM root.ins.many")[1:] == [
        f'8000 | 8000 | "text 7999" | {float(sum(range(8_000)))}'
    ]


def test_a_batch_is_written_in_order(cluster: Processes, execute: Execute) -> None:
    peer = TranscriptSession("127.0.0.1", cluster.ports[1], {"version": "V_1_0"})
    statements = [
        "INSERT INTO root.ins.batch(time, a) VALUES (1, 1)",
        "INSERT INTO root.ins.batch(time, a) VALUES (2, 'x')",
        "INSERT INTO root.ins.batch(time, a) VALUES (1, 3), (3, 4)",
    ]
    status = peer.client.executeBatchStatement(peer.types.TSExecuteBatchStatementReq(peer.session, statements))
    peer.close()
    assert [part.code for part in status.subStatus] == [200, 507, 200]
    assert execute("SELECT a FROM root.ins.batch")[1:] == ["1 | 3.0", "3 | 4.0"]
