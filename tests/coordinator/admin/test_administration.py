"""Administrative statements on three node processes. They apply to the whole cluster through any node."""

import os
import select
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.cli.client.connection import Disconnected, RemoteResultSet, RequestRefused, ServerConnection
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE, ENGINE_FILE
from iotdb_cluster.common.limits import QUERY_IDS_PER_NODE, SCAN_BATCH_ROWS
from iotdb_cluster.rpc.codec.idl import client
from tests.support.processes import Processes

CURSOR_ROWS = 4 * SCAN_BATCH_ROWS  # a scan that ends with its first batch needs no cursor
pytestmark = pytest.mark.slow

WAIT_S = 30


def until(condition: Callable[[], Any]) -> Any:
    """Poll a condition and return its first true result."""
    deadline = time.monotonic() + WAIT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "it never came true"
        time.sleep(0.02)
    return result


def connect(cluster: Processes, node: int, user: str = "root", password: str = "root") -> ServerConnection:
    connection = ServerConnection("127.0.0.1", cluster.ports[node - 1])
    connection.open(user, password, "UTC")
    return connection


@pytest.fixture
def nodes(cluster: Processes) -> Iterator[list[ServerConnection]]:
    connections = [connect(cluster, node) for node in (1, 2, 3)]
    yield connections
    for connection in connections:
        connection.close()


def rows(connection: ServerConnection, text: str) -> list[tuple[Any, ...]]:
    """Run a query and return its rows, including the time column if there is one."""
    result = connection.execute(text)
    assert isinstance(result, RemoteResultSet), result
    cells = [list(zip(*(column.cells.tolist() for column in page.columns), strict=True)) for page in result.pages()]
    return [row for page in cells for row in page]


def message_of(connection: ServerConnection, text: str) -> str:
    """Run a non-query statement and return its message, or "code: message" if it fails."""
    try:
        response = connection.execute(text)
    except RequestRefused as refused:
        return str(refused)
    assert isinstance(response, str)
    return response


def conf(cluster: Processes, node: int, file: str = ENGINE_FILE) -> Path:
    path: Path = cluster.member(node).conf / file
    return path


@contextmanager
def appended(path: Path, text: str) -> Iterator[None]:
    """Append text to a property file for the duration of the block."""
    before = path.read_text() if path.exists() else None
    path.write_text((before or "") + text)
    try:
        yield
    finally:
        path.unlink() if before is None else path.write_text(before)


# --- LOAD CONFIGURATION -----------------------------------------------------------------------------------------------


def test_load_configuration_applies_reloadable_keys_and_lists_those_that_need_a_restart(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    assert message_of(nodes[0], "LOAD CONFIGURATION") == "changed: nothing"
    with (
        appended(conf(cluster, 1), "max_deduplicated_path_num=1\n"),
        appended(conf(cluster, 1, CLUSTER_FILE), "web_port=1234\n"),
    ):
        text = message_of(nodes[0], "LOAD CONFIGURATION")
        assert text == "changed: max_deduplicated_path_num; restart required: web_port"
        assert text in cluster.log(1)
        for name in "ab":
            nodes[0].execute(f"INSERT INTO root.conf.d(timestamp, {name}) VALUES (1, 1)")
        assert message_of(nodes[0], "SELECT a, b FROM root.conf.d").startswith(
            "411: Error occurred in query process: Too many"
        )
        assert len(rows(nodes[1], "SELECT a, b FROM root.conf.d")) == 1, "the other node's files say nothing of it"
    assert message_of(nodes[0], "LOAD CONFIGURATION") == "changed: max_deduplicated_path_num"
    assert len(rows(nodes[0], "SELECT a, b FROM root.conf.d")) == 1


def test_load_configuration_with_an_invalid_value_changes_nothing(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    with appended(conf(cluster, 2), "max_deduplicated_path_num=1\nslow_query_threshold=soon\n"):
        text = message_of(nodes[1], "LOAD CONFIGURATION")
    assert text.startswith("411: The configuration was not loaded: ")
    assert f"{conf(cluster, 2)}:2: slow_query_threshold=soon" in text
    assert len(rows(nodes[1], "SHOW VERSION")) == 1
    assert message_of(nodes[1], "LOAD CONFIGURATION") == "changed: nothing"


def test_global_load_configuration_sends_the_values_to_all_nodes(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    with appended(conf(cluster, 3), "integer_string_infer_type=INT64\nmax_deduplicated_path_num=7\n"):
        text = message_of(nodes[2], "LOAD CONFIGURATION -GLOBAL")
    assert text == "changed: integer_string_infer_type, max_deduplicated_path_num; sent to 2 other nodes"
    for node, connection in enumerate(nodes, 1):
        connection.execute(f"INSERT INTO root.conf.d(timestamp, g{node}) VALUES (1, 1)")
        (series,) = rows(connection, f"SHOW TIMESERIES root.conf.d.g{node}")
        assert series[3] == b"INT64"
    for connection in nodes:  # restores each node's own values
        connection.execute("LOAD CONFIGURATION")
    nodes[0].execute("INSERT INTO root.conf.d(timestamp, g9) VALUES (1, 1)")
    assert rows(nodes[0], "SHOW TIMESERIES root.conf.d.g9")[0][3] == b"FLOAT"


def test_connection_timeout_and_client_limit_are_reloadable(cluster: Processes, nodes: list[ServerConnection]) -> None:
    assert nodes[0].call("getProperties").maxConcurrentClientNum == 10_000
    with appended(conf(cluster, 1, CLUSTER_FILE), "max_concurrent_client_num=1\nconnection_timeout_ms=1500\n"):
        assert message_of(nodes[0], "LOAD CONFIGURATION") == "changed: connection_timeout_ms, max_concurrent_client_num"
        assert nodes[0].call("getProperties").maxConcurrentClientNum == 1
        with closing(ServerConnection("127.0.0.1", cluster.ports[0])) as refused, pytest.raises(Disconnected):
            refused.open("root", "root", "UTC")
    nodes[0].execute("LOAD CONFIGURATION")
    connect(cluster, 1).close()


# --- queries ----------------------------------------------------------------------------------------------------------


def fill(connection: ServerConnection, device: str, count: int) -> None:
    times = np.arange(count, dtype=">i8").tobytes()
    request = client().TSInsertTabletReq(connection.session, device, ["s"], times, times, [2], count)
    status = connection.call("insertTablet", request)
    assert status.code == 200, status


def open_cursors(cluster: Processes) -> float:
    """Return the number of open cursors on all nodes, from their metrics."""
    from urllib.request import urlopen

    total = 0.0
    for member in cluster.members:
        with urlopen(f"http://127.0.0.1:{member.web_port}/metrics", timeout=10) as response:
            lines = response.read().decode().splitlines()
        total += sum(float(line.split()[1]) for line in lines if "open_cursors" in line and not line.startswith("#"))
    return total


def open_query(connection: ServerConnection, text: str) -> RemoteResultSet:
    """Start a query and leave its result partly fetched."""
    connection.fetch_rows = 10
    results = connection.execute(text)
    assert isinstance(results, RemoteResultSet)
    return results


def test_queries_of_all_nodes_can_be_listed_and_killed_through_any_node(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    fill(nodes[0], "root.ended.d", CURSOR_ROWS)
    opened = [open_query(connection, "SELECT s FROM root.ended.d") for connection in nodes]
    listed = rows(nodes[1], "SHOW QUERY PROCESSLIST")
    assert [row[2] for row in listed] == [b"SELECT s FROM root.ended.d"] * 3
    numbers = [row[1] for row in listed]
    assert len(set(numbers)) == 3
    assert sorted(number // QUERY_IDS_PER_NODE for number in numbers) == [1, 2, 3]
    assert {results.query_id for results in opened} == set(numbers)
    assert open_cursors(cluster) >= 3

    assert message_of(nodes[2], f"KILL QUERY {numbers[0]}") == "Execute successfully"
    assert {row[1] for row in rows(nodes[0], "SHOW QUERY PROCESSLIST")} == set(numbers[1:])
    for results in opened:
        if results.query_id == numbers[0]:
            with pytest.raises(RequestRefused, match="was killed"):
                list(results.pages())
    assert (
        message_of(nodes[1], f"KILL QUERY {numbers[0]}") == f"411: Query Id {numbers[0]} is not exist, please check it."
    )
    assert message_of(nodes[1], "KILL QUERY 123456").startswith("411: Query Id 123456 is not exist")
    assert message_of(nodes[1], "KILL QUERY") == "Execute successfully"
    assert rows(nodes[0], "SHOW QUERY PROCESSLIST") == []
    until(lambda: open_cursors(cluster) == 0)


@pytest.mark.parametrize("end", ["closes the session", "is gone"])
def test_ending_a_session_closes_its_cursors_on_every_node(
    cluster: Processes, nodes: list[ServerConnection], end: str
) -> None:
    fill(nodes[0], "root.gone.d", CURSOR_ROWS)
    other = connect(cluster, 2)
    open_query(other, "SELECT s FROM root.gone.d")
    assert len(rows(nodes[2], "SHOW QUERY PROCESSLIST")) == 1
    assert open_cursors(cluster) == 1
    other.close() if end == "closes the session" else other.abandon()
    until(lambda: not rows(nodes[2], "SHOW QUERY PROCESSLIST"))
    until(lambda: open_cursors(cluster) == 0)


@contextmanager
def suspended(cluster: Processes, *numbers: int) -> Iterator[None]:
    """Suspend these nodes with SIGSTOP for the duration of the block."""
    pids = [cluster.pid(number) for number in numbers]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_a_running_query_is_cancelled_from_its_own_connection(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    connection = nodes[0]
    connection.execute("INSERT INTO root.still.d(timestamp, s) VALUES (1, 1)")
    request = client().TSExecuteStatementReq(connection.session, "SELECT s FROM root.still.d", connection.statement, 10)
    with suspended(cluster, 2, 3):
        connection.send("executeStatement", request)
        cancellations = 0
        # a cancellation may arrive before the query starts
        while not select.select([connection.socket], [], [], 0.3)[0]:
            connection.send("cancelOperation", client().TSCancelOperationReq(connection.session, 0))
            cancellations += 1
            assert cancellations < 100
        response = connection.receive("executeStatement")
        assert [connection.receive("cancelOperation").code for _ in range(cancellations)] == [200] * cancellations
    assert response.status.code == 411
    assert "was killed" in response.status.message
    assert rows(connection, "SHOW QUERY PROCESSLIST") == []


def test_query_fails_after_the_configured_or_requested_timeout(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    text = "SELECT s FROM root.still.d"
    nodes[0].execute("INSERT INTO root.still.d(timestamp, s) VALUES (1, 1)")
    with appended(conf(cluster, 1), "query_timeout_threshold=300\n"):
        assert message_of(nodes[0], "LOAD CONFIGURATION") == "changed: query_timeout_threshold"
        with suspended(cluster, 2, 3):
            assert message_of(nodes[0], text).startswith("701: Current query is time out"), "the node's"
            nodes[0].timeout_ms = 400
            assert message_of(nodes[0], text).startswith("701: Current query is time out"), "the call's"
    assert message_of(nodes[0], "LOAD CONFIGURATION") == "changed: query_timeout_threshold"
    nodes[0].timeout_ms = 0
    assert rows(nodes[0], "SHOW QUERY PROCESSLIST") == []


# --- mode, tracing, snapshots -----------------------------------------------------------------------------------------


def test_read_only_mode_rejects_changes_on_every_node_and_survives_a_restart(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    nodes[0].execute("INSERT INTO root.mode.d(timestamp, s) VALUES (1, 1)")
    assert message_of(nodes[1], "SET SYSTEM TO READONLY") == "Execute successfully"
    refused = "411: Current system mode is read-only, does not support non-query operation"
    try:
        for connection in nodes:
            assert connection.call("getProperties").isReadOnly
            for text in (
                "INSERT INTO root.mode.d(timestamp, s) VALUES (2, 2)",
                "CREATE TIMESERIES root.mode.d.t WITH DATATYPE=INT32",
                "DELETE FROM root.mode.d.s",
                "SET STORAGE GROUP TO root.mode2",
                "CREATE USER someone 'password'",
                "MERGE",
            ):
                assert message_of(connection, text) == refused, text
            for text in ("FLUSH", "CLEAR CACHE", "TRACING OFF", "LOAD CONFIGURATION", "KILL QUERY"):
                assert not message_of(connection, text).startswith("4"), text
            assert len(rows(connection, "SELECT s FROM root.mode.d")) == 1
        cluster.kill(1)
        cluster.launch(1)
        cluster.wait()
        with closing(connect(cluster, 1)) as again:
            assert message_of(again, "INSERT INTO root.mode.d(timestamp, s) VALUES (2, 2)") == refused, (
                "a restart forgets it"
            )
    finally:
        assert message_of(nodes[1], "SET SYSTEM TO WRITABLE") == "Execute successfully"
    for connection in nodes[1:]:
        assert not connection.call("getProperties").isReadOnly
        assert message_of(connection, "INSERT INTO root.mode.d(timestamp, s) VALUES (2, 2)") == "Execute successfully"


def test_tracing_logs_the_statement_requests_and_row_count_of_a_query(
    cluster: Processes, nodes: list[ServerConnection]
) -> None:
    nodes[0].execute("INSERT INTO root.trace.d(timestamp, s) VALUES (1, 1)")
    assert message_of(nodes[0], "TRACING ON") == "Execute successfully"
    try:
        assert len(rows(nodes[2], "SELECT s FROM root.trace.d WHERE time > 0")) == 1
    finally:
        nodes[1].execute("TRACING OFF")
    rows(nodes[2], "SELECT s FROM root.trace.d WHERE time > 1")
    lines = [line for line in cluster.log(3).splitlines() if "tracing" in line]
    assert any("of root: SELECT s FROM root.trace.d WHERE time > 0" in line for line in lines)
    assert any("1 columns, first rows after" in line and "MatchSeries x1" in line for line in lines)
    assert any("closed after" in line and "1 rows" in line for line in lines)
    assert not any("time > 1" in line for line in lines)


def test_a_snapshot_of_the_schema_is_written_on_every_node(cluster: Processes, nodes: list[ServerConnection]) -> None:
    nodes[0].execute("CREATE TIMESERIES root.snap.d.s WITH DATATYPE=INT32")

    def newest() -> list[str]:
        return [
            max(path.name for path in (member.directory / "data").rglob("*.ckpt") if path.name.startswith("meta-"))
            if list((member.directory / "data").rglob("meta-*.ckpt"))
            else ""
            for member in cluster.members
        ]

    before = newest()
    assert message_of(nodes[1], "CREATE SNAPSHOT FOR SCHEMA") == "Execute successfully"
    assert all(new > old for new, old in zip(newest(), before, strict=True))
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.launch(node)
    cluster.wait()
    with closing(connect(cluster, 2)) as again:
        assert len(rows(again, "SHOW TIMESERIES root.snap.d.s")) == 1


def test_show_watermark_and_unsupported_statements_return_the_expected_results(cluster: Processes) -> None:
    with closing(connect(cluster, 1)) as connection:
        assert [row[1] for row in rows(connection, "SHOW FLUSH TASK INFO")] == [b"0"] * 3
        assert len(rows(connection, "SHOW FUNCTIONS")) == 36
        connection.execute("CREATE USER marked 'password'")
        assert message_of(connection, "GRANT WATERMARK_EMBEDDING TO marked") == "Execute successfully"
        assert message_of(connection, "REVOKE WATERMARK_EMBEDDING FROM marked") == "Execute successfully"
        assert message_of(connection, "GRANT WATERMARK_EMBEDDING TO nobody") == "411: No such user nobody"
        for text in ("CREATE FUNCTION f AS 'a.B'", "DROP TRIGGER t", "LOAD '/x.tsfile'", "REMOVE '/x.tsfile'"):
            assert message_of(connection, text).startswith("703: "), text
        assert message_of(connection, "DROP FUNCTION sin") == "411: Built-in function SIN can not be deregistered."
        assert message_of(connection, "DROP FUNCTION mine").startswith("703: ")


def test_administrator_uses_the_configured_name_and_password(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=1, admin_name="boss", admin_password="secret") as cluster:
        with (
            closing(ServerConnection("127.0.0.1", cluster.ports[0])) as stranger,
            pytest.raises(RequestRefused, match="600"),
        ):
            stranger.open("root", "root", "UTC")
        with closing(connect(cluster, 1, "boss", "secret")) as boss:
            assert [row[0] for row in rows(boss, "LIST USER")] == [b"boss"]
            assert message_of(boss, "CREATE USER helper 'password'") == "Execute successfully"
            assert message_of(boss, "DROP USER boss") == "411: Default administrator cannot be deleted"
            assert message_of(boss, "FLUSH") == "Execute successfully"
            boss.execute("INSERT INTO root.boss.d(timestamp, s) VALUES (1, 1)")
            assert len(rows(boss, "SELECT s FROM root.boss.d")) == 1
        cluster.kill(1)
        cluster.launch(1)
        cluster.wait()
        with closing(connect(cluster, 1, "helper", "password")) as helper:
            assert message_of(helper, "FLUSH") == "602: No permissions for this operation FLUSH"
            assert message_of(helper, "SELECT s FROM root.boss.d") == "602: No permissions for this operation QUERY"
        connect(cluster, 1, "boss", "secret").close()


# --- batches ----------------------------------------------------------------------------------------------------------


def test_batch_runs_in_order_and_returns_a_status_per_statement(cluster: Processes) -> None:
    def insert(time: int, value: str = "1", name: str = "s") -> str:
        return f"INSERT INTO root.batch.d(timestamp, {name}) VALUES ({time}, {value})"

    with closing(connect(cluster, 2)) as connection:
        statements = [
            "CREATE TIMESERIES root.batch.d.s WITH DATATYPE=INT32",
            *(insert(time) for time in range(2_500)),
            insert(3_000, "'no number'"),
            "nonsense",
            "SELECT s FROM root.batch.d",
            insert(3_001),
            "DELETE FROM root.batch.d.s WHERE time < 2490",
            insert(5, "7"),
            insert(5, "8"),
            insert(6, "1", "new"),
            insert(7, "2.5", "new"),
        ]
        request = client().TSExecuteBatchStatementReq(connection.session, statements)
        status = connection.call("executeBatchStatement", request)
        assert status.code == 506
        codes = [part.code for part in status.subStatus]
        assert codes == [200] * 2_501 + [313, 401, 405] + [200] * 6
        result = rows(connection, "SELECT s, new FROM root.batch.d")
        assert result == [(5, 8, None), (6, None, 1.0), (7, None, 2.5)] + [
            (time, 1, None) for time in [*range(2_490, 2_500), 3_001]
        ]
        good = client().TSExecuteBatchStatementReq(connection.session, [insert(9_000), insert(9_001)])
        assert connection.call("executeBatchStatement", good).code == 200


def test_administrative_statements_leave_no_errors_in_the_node_logs(cluster: Processes) -> None:
    assert cluster.complaints() == []
    assert threading.active_count() < 50
