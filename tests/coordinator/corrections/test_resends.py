"""A statement whose result was lost is not applied again when it is resent, and a deliberate repetition is."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.limits import STATEMENT_LEASE_MS
from iotdb_cluster.coordinator.corrections import receipt_expiry
from iotdb_cluster.coordinator.corrections.batches import BatchGuard
from iotdb_cluster.coordinator.corrections.execution import CorrectionParts
from iotdb_cluster.coordinator.corrections.reads import CorrectionReads
from iotdb_cluster.coordinator.corrections.resends import RECONNECT_MS_MAX
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.coordinator.table_queries import spool
from iotdb_cluster.coordinator.table_queries.bulk_writer import BulkWriter
from iotdb_cluster.coordinator.table_queries.inserts import TableInserts
from iotdb_cluster.coordinator.tree_statements import TreeStatements
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.simulator.tables.clients import small_steps
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ROWS = 24  # with `small_steps`, an UPDATE of all of them has several parts
INCREMENT = "UPDATE plant.m SET v = v + 1"
APPLIED = 200
REFUSED = 701


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    # A resend must outlast the lease of a crashed coordinator, which starts again with each new leader.
    with small_steps(), Trial(1, write_timeout_ms=3 * STATEMENT_LEASE_MS) as cluster:
        yield cluster


def filled(trial: Trial) -> SqlSession:
    sql = SqlSession(trial)
    sql("DROP DATABASE IF EXISTS plant")
    sql("PURGE UNDO")
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE m (k TAG, trail ATTRIBUTE, v INT32)")
    sql("INSERT INTO m VALUES " + ", ".join(f"({300 * row}, 'd{row % 3}', '', 0)" for row in range(ROWS)))
    return sql


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return filled(trial)


def connect(trial: Trial, node: int, user: str = "root") -> SimulatedClient:
    return SimulatedClient(trial.world, node_name(node), CLIENT_PORT, 60_000, user=user, password=user, tables=True)


def send(trial: Trial, client: SimulatedClient, statement: str = INCREMENT) -> int:
    status = trial.run(client.status_of(statement), 60_000)
    assert (status.code == REFUSED) == ("has already been applied, at 20" in (status.message or "")), status
    return int(status.code)


def values(sql: SqlSession) -> set[int]:
    return {value for (value,) in sql("SELECT v FROM m")}


def receipt_counts(trial: Trial) -> list[int]:
    groups = [machine.data for node in trial.numbers for machine in trial.machines(node).values()]
    return [len(schema.receipts) for data in groups for schema in data.schemas().values()]


@contextmanager
def paused_after(owner: type, method: str) -> Iterator[Callable[[], bool]]:
    """Make the first call of a method return only after the block. Yield a function that tells if it is waiting."""
    original, is_waiting, resume = getattr(owner, method), False, asyncio.Event()

    async def pausing(*arguments: Any, **options: Any) -> Any:
        nonlocal is_waiting
        result = await original(*arguments, **options)
        if not is_waiting:
            is_waiting = True
            await resume.wait()
        return result

    with patch.object(owner, method, pausing):
        yield lambda: is_waiting
    resume.set()


@contextmanager
def interrupted(
    trial: Trial,
    statement: str | list[str] = INCREMENT,
    owner: type = StatementQueue,
    method: str = "wait_until_complete",
    session: SimulatedClient | None = None,
) -> Iterator[SimulatedClient]:
    """Run the block while node 1 is executing a statement. By default it is complete, but has no response yet."""
    client = session or connect(trial, 1)

    async def execute() -> None:
        with suppress(OutcomeUnknown):
            if isinstance(statement, str):
                await client.status_of(statement)
            else:
                await client.call("executeBatchStatement", statements=statement)

    with paused_after(owner, method) as is_waiting:
        trial.simulation.spawn(execute())
        trial.until(is_waiting)
        yield client


def disconnect(trial: Trial, client: SimulatedClient) -> None:
    async def close() -> None:
        client.disconnect()
        await asyncio.sleep(0.02)

    trial.run(close())


def lose_result(trial: Trial, statement: str = INCREMENT) -> None:
    with interrupted(trial, statement) as client:
        disconnect(trial, client)


@pytest.mark.parametrize("has_restarted", [False, True])
def test_resend_is_refused_once_if_the_coordinator_dies_before_its_response(
    trial: Trial, sql: SqlSession, has_restarted: bool
) -> None:
    with interrupted(trial):
        trial.crash(1)
    if has_restarted:
        trial.restart(1)
        trial.until_serving()
    client, survivor = connect(trial, 2), SqlSession(trial, 2)
    assert send(trial, client, INCREMENT.lower().replace(" ", "  ")) == REFUSED
    assert values(survivor) == {1}
    assert send(trial, client) == APPLIED
    if not has_restarted:
        trial.restart(1)
        trial.until_serving()
    assert values(sql) == {2}


@pytest.mark.parametrize("node", [1, 2])
def test_resend_waits_for_the_first_execution_and_is_refused(trial: Trial, sql: SqlSession, node: int) -> None:
    with interrupted(trial, INCREMENT, CorrectionReads, "compute") as client:
        disconnect(trial, client)
        resend = trial.simulation.spawn(connect(trial, node).status_of(INCREMENT))
        trial.simulation.run_until(500)
    trial.until(resend.done)
    assert resend.result().code == REFUSED
    assert values(sql) == {1}


def test_first_execution_is_dropped_if_its_resend_overtakes_it(trial: Trial, sql: SqlSession) -> None:
    with interrupted(trial, INCREMENT, CorrectionReads, "count_columns") as client:
        disconnect(trial, client)
        assert send(trial, connect(trial, 2)) == APPLIED
    trial.simulation.run_until(2_000)
    assert values(sql) == {1}
    assert send(trial, connect(trial, 2)) == APPLIED
    assert values(sql) == {2}


def test_resend_is_applied_if_the_coordinator_dies_before_the_commit(trial: Trial, sql: SqlSession) -> None:
    with interrupted(trial, INCREMENT, CorrectionReads, "compute"):
        trial.crash(1)
    trial.restart(1)
    trial.until_serving()
    assert send(trial, connect(trial, 2)) == APPLIED
    assert values(sql) == {1}


@pytest.mark.parametrize(
    ("statement", "query", "expected"),
    [
        ("DELETE FROM plant.m WHERE time = (SELECT max(time) FROM plant.m)", "SELECT count(*) FROM m", ROWS - 1),
        ("UPDATE plant.m SET trail = concat(trail, 'x')", "SELECT DISTINCT trail FROM m", "x"),
    ],
)
def test_deletes_and_updates_of_attributes_are_not_repeated(
    trial: Trial, sql: SqlSession, statement: str, query: str, expected: Any
) -> None:
    lose_result(trial, statement)
    assert send(trial, connect(trial, 3), statement) == REFUSED
    assert sql(query) == [(expected,)]


def test_a_lost_refusal_is_repeated(trial: Trial, sql: SqlSession) -> None:
    lose_result(trial)
    with interrupted(trial, INCREMENT, StatementQueue, "_abort") as client:
        disconnect(trial, client)
    client = connect(trial, 3)
    assert [send(trial, client) for _ in range(3)] == [REFUSED, APPLIED, APPLIED]
    assert values(sql) == {3}


def test_resend_is_refused_if_the_connection_fails_unnoticed(trial: Trial, sql: SqlSession) -> None:
    network = trial.simulation.network
    with interrupted(trial):
        network.partition(["client"], [node_name(1)])
    assert send(trial, connect(trial, 2)) == REFUSED
    network.heal()
    assert values(sql) == {1}


@pytest.mark.parametrize(("pause_ms", "code"), [(0, REFUSED), (RECONNECT_MS_MAX + 100, APPLIED)])
def test_a_client_that_hangs_up_after_the_response_counts_as_resending_only_at_once(
    trial: Trial, sql: SqlSession, pause_ms: int, code: int
) -> None:
    client = connect(trial, 1)  # to the node, it looks like a proxy that has dropped the response
    assert send(trial, client) == APPLIED
    disconnect(trial, client)
    trial.simulation.run_until(pause_ms)
    assert send(trial, connect(trial, 2)) == code
    assert values(sql) == {1 + (code == APPLIED)}


def test_a_statement_without_rows_that_got_no_undo_record_does_not_count_as_applied(
    trial: Trial, sql: SqlSession
) -> None:
    number = sql.undo_note("DELETE FROM m").split()[1]
    statement, client = "DELETE FROM plant.m WHERE abs(v) = 0", connect(trial, 1)
    with patch.object(type(trial.nodes[1].context.undo_space), "short_nodes", return_value=[1]):
        assert "could not be undone" in trial.run(client.status_of(statement)).message
    disconnect(trial, client)
    assert send(trial, connect(trial, 2), statement) == APPLIED
    with pytest.raises(CallerError, match="later"):
        sql(f"UNDO {number}")


@pytest.mark.parametrize(
    ("idle_ms", "pause_ms", "code"), [(0, 5_000, REFUSED), (500, 0, REFUSED), (500, 5_000, APPLIED)]
)
def test_a_reset_of_an_idle_connection_counts_as_a_loss_only_at_once(
    trial: Trial, sql: SqlSession, idle_ms: int, pause_ms: int, code: int
) -> None:
    client = connect(trial, 1)
    assert send(trial, client) == APPLIED
    trial.simulation.run_until(idle_ms)
    client.reset()
    trial.simulation.run_until(pause_ms)
    assert send(trial, connect(trial, 2)) == code
    assert values(sql) == {1 + (code == APPLIED)}


@pytest.mark.parametrize(
    "other", ["UPDATE plant.m SET trail = 'down'", "INSERT INTO plant.m VALUES (0, 'd0', 'down', 0)"]
)
def test_a_superseded_statement_that_can_be_repeated_is_applied(trial: Trial, sql: SqlSession, other: str) -> None:
    up = "UPDATE plant.m SET trail = 'up' WHERE trail NOT IN ('up')"
    for statement in (up, other, up):
        client = connect(trial, 1)
        assert send(trial, client, statement) == APPLIED
        disconnect(trial, client)
    assert sql("SELECT DISTINCT trail FROM m") == [("up",)]


@pytest.mark.parametrize(
    "clauses", ['v = "V" + 1', "v = m.v + 1", "v = 1 WHERE time = (SELECT min(time) FROM plant.m WHERE v = 0)"]
)
def test_a_statement_that_reads_what_it_writes_is_refused(trial: Trial, sql: SqlSession, clauses: str) -> None:
    lose_result(trial, f"UPDATE plant.m SET {clauses}")
    assert send(trial, connect(trial, 2), f"UPDATE plant.m SET {clauses}") == REFUSED
    assert max(values(sql)) == 1


DOUBLING = "INSERT INTO plant.m (time, k, v) SELECT time, k, 2 * v + 1 FROM plant.m"


@pytest.mark.parametrize(
    ("fault", "owner", "method"),
    [
        ("disconnect", TableInserts, "execute"),
        ("disconnect", BulkWriter, "store"),
        ("disconnect", BulkWriter, "check"),  # the resend overtakes it, and only one of the two is applied
        pytest.param("crash", BulkWriter, "store", marks=pytest.mark.slow),
    ],
)
def test_a_resent_insert_select_runs_once(trial: Trial, sql: SqlSession, fault: str, owner: type, method: str) -> None:
    second = connect(trial, 2)
    with patch.object(spool, "MEMORY_BYTES", 0), interrupted(trial, DOUBLING, owner, method) as client:
        if fault == "crash":
            trial.crash_and_restart(1, 0)
            trial.until_serving()
        disconnect(trial, client)
        assert send(trial, second, DOUBLING) == (APPLIED if method == "check" else REFUSED)
    trial.simulation.run_until(2_000)
    assert values(sql) == {1}
    assert [send(trial, second, DOUBLING) for _ in range(2)] == [APPLIED, APPLIED]
    assert values(sql) == {7}


def test_a_resent_insert_select_into_an_empty_table_runs_once(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE TABLE snapshots (n INT64)")
    statement = "INSERT INTO plant.snapshots SELECT now(), count(*) FROM plant.m"
    with interrupted(trial, statement, TableInserts, "execute") as client:
        disconnect(trial, client)
    assert send(trial, connect(trial, 2), statement) == REFUSED
    assert sql("SELECT n FROM snapshots") == [(ROWS,)]


@pytest.mark.parametrize("target", ["root.source.pump", "root.fresh.pump"])
def test_a_resent_select_into_runs_once(trial: Trial, target: str) -> None:
    tree = SqlSession(trial, tables=False)
    tree("INSERT INTO root.source.pump(time, flow) VALUES (1, 3)")
    statement = f"SELECT flow * 2 INTO {target}(flow) FROM root.source.pump"
    first, second = (SimulatedClient(trial.world, node_name(node), CLIENT_PORT, version="V_1_0") for node in (1, 2))
    with interrupted(trial, statement, TreeStatements, "execute", first):
        disconnect(trial, first)
    assert "has already been applied" in trial.run(second.status_of(statement)).message
    assert tree(f"SELECT flow FROM {target}") == [(6,)]
    assert trial.run(second.status_of(statement)).code == APPLIED
    assert tree(f"SELECT flow FROM {target}") == [(12 if "source" in target else 6,)]


def test_a_resent_batch_runs_its_insert_select_once(trial: Trial, sql: SqlSession) -> None:
    batch = ["INSERT INTO plant.m VALUES (0, 'd0', '', 5)", DOUBLING]
    with interrupted(trial, batch, BatchGuard, "_run") as client:
        disconnect(trial, client)
    status = trial.run(connect(trial, 2).call("executeBatchStatement", statements=batch))
    assert (batch_codes(status), values(sql)) == ([REFUSED, REFUSED], {1, 11})


BATCH = [
    "USE plant",
    "INSERT INTO m VALUES (1, 'new', '', 5000), (2, 'new', '', -7000)",
    "INSERT INTO missing VALUES (1)",
    "UPDATE m SET v = v / 1000 + v % 1000 + 1",
    "DELETE FROM m WHERE v < 0",
    "INSERT INTO m VALUES (3, 'new', '', 40)",
    "UPDATE m SET v = v * 2",
]


def batch_codes(status: Any) -> list[int]:
    return [part.code for part in status.subStatus]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "owner", "method", "done"),
    [
        ("disconnect", BatchGuard, "_run", 7),
        ("disconnect", TableInserts, "execute", 7),
        ("disconnect", BatchGuard, "_tables", 0),
        ("crash", BatchGuard, "_run", 7),
        ("crash", StatementQueue, "wait_until_complete", 4),
        ("crash", CorrectionParts, "commit", 3),
    ],
)
def test_a_resent_batch_executes_each_statement_once(
    trial: Trial, sql: SqlSession, fault: str, owner: type, method: str, done: int
) -> None:
    second = connect(trial, 2)
    with interrupted(trial, BATCH, owner, method) as client:
        if fault == "crash":
            trial.crash_and_restart(1, 0)
            trial.until_serving()
        disconnect(trial, client)
        resend = trial.simulation.spawn(second.call("executeBatchStatement", statements=BATCH))
        trial.simulation.run_until(1_500)
    trial.until(resend.done)
    assert values(sql) == {2, 12, 80}
    repeated = batch_codes(trial.run(second.call("executeBatchStatement", statements=BATCH)))
    assert values(sql) == {6, 12, 80}
    assert [position for position, code in enumerate(repeated) if code != APPLIED] == [2]
    expected = [REFUSED if 0 < position < done and code == APPLIED else code for position, code in enumerate(repeated)]
    assert batch_codes(resend.result()) == expected


def test_a_lost_statement_is_not_left_out_of_another_batch(trial: Trial, sql: SqlSession) -> None:
    lose_result(trial)
    batch = ["INSERT INTO plant.m VALUES (1, 'new', '', 10)", INCREMENT]
    assert trial.run(connect(trial, 2).call("executeBatchStatement", statements=batch)).code == APPLIED
    assert values(sql) == {2, 11}


def test_a_statement_that_timed_out_can_be_repeated_safely(trial: Trial, sql: SqlSession) -> None:
    client = connect(trial, 1)
    with patch.object(StatementQueue, "wait_until_complete", side_effect=OutcomeUnknown("planted")):
        assert send(trial, client) not in (APPLIED, REFUSED)
    assert send(trial, client) == REFUSED
    assert values(sql) == {1}


def test_a_lost_result_does_not_affect_other_statements_or_users(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE USER anna 'anna'")
    sql("GRANT SELECT, INSERT ON m TO USER anna")
    lose_result(trial)
    assert send(trial, connect(trial, 2, "anna")) == APPLIED
    assert send(trial, connect(trial, 2), f"{INCREMENT}0") == APPLIED
    assert send(trial, connect(trial, 2)) == REFUSED
    assert values(sql) == {12}


@pytest.mark.slow
def test_deliberate_repetitions_are_applied(trial: Trial, sql: SqlSession) -> None:
    async def repeat(node: int) -> None:
        client = connect(trial, node)
        for _ in range(2):
            await client.execute(INCREMENT)
        assert (await client.call("executeBatchStatement", statements=[INCREMENT] * 2)).code == APPLIED
        await client.call("closeSession")
        client.disconnect()

    async def repeat_everywhere() -> None:
        for node in trial.numbers:
            await connect(trial, node).execute(INCREMENT)  # these connections stay open and idle
            await repeat(node)
        await asyncio.gather(*map(repeat, trial.numbers))

    trial.run(repeat_everywhere(), 120_000)
    assert values(sql) == {9 * len(trial.numbers)}


def test_repetition_is_applied_if_the_coordinator_dies_after_its_response(trial: Trial, sql: SqlSession) -> None:
    assert send(trial, connect(trial, 1)) == APPLIED
    trial.simulation.run_until(50)
    trial.crash_and_restart(1, 0)
    trial.until_serving()
    assert send(trial, connect(trial, 2)) == APPLIED
    assert values(sql) == {2}


def test_receipts_are_limited_and_lost_results_are_kept_longest(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("iotdb_cluster.data.receipts.RECEIPTS_MAX", 3)
    lose_result(trial)
    client = connect(trial, 2)
    for number in range(5):
        assert send(trial, client, f"UPDATE plant.m SET trail = '{number}'") == APPLIED
    assert max(receipt_counts(trial)) == 3
    assert send(trial, client) == REFUSED
    assert values(sql) == {1}


@pytest.mark.slow
def test_receipts_survive_slot_moves_and_restarts_and_then_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    lifetime_ms = 40_000
    monkeypatch.setattr(receipt_expiry, "RECEIPT_LIFETIME_MS", lifetime_ms)
    monkeypatch.setattr(receipt_expiry, "SWEEP_INTERVAL_S", 2)
    with Trial(1, nodes=1, replication=1) as trial:
        sql, tables = filled(trial), [f"t{number}" for number in range(4)]
        for table in tables:
            sql(f"CREATE TABLE {table} (v INT32)")
            sql(f"INSERT INTO {table} VALUES (1, 0)")
            lose_result(trial, f"UPDATE plant.{table} SET v = v + 1")
        trial.add(2)
        trial.numbers.append(2)
        trial.until_serving()
        trial.until(lambda: trial.state().change is None)
        assert any(item.receipts for m in trial.machines(2).values() for item in m.data.schemas().values())
        sql("FLUSH")
        trial.restart_all()
        trial.simulation.run_until(lifetime_ms / 2)
        for table in tables:
            assert send(trial, connect(trial, 2), f"UPDATE plant.{table} SET v = v + 1") == REFUSED
            assert sql(f"SELECT v FROM {table}") == [(1,)]
        lose_result(trial)
        trial.simulation.run_until(lifetime_ms + 5_000)
        assert not any(receipt_counts(trial))
        assert send(trial, connect(trial, 2)) == APPLIED
