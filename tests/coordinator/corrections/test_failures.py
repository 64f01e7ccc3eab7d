"""The error of a statement tells which rows it has changed, whichever entry fails and whichever limit it meets."""

from collections.abc import Iterator
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.coordinator.corrections import execution, reads, statement_queue
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.correction_entries import StageRows, decode_row_step
from iotdb_cluster.data.receipt_entries import SettleReceipts
from tests.coordinator.corrections.test_atomicity import open_statements
from tests.simulator.tables.clients import small_steps
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.write_interfaces import unique

ROWS = 13
INCREMENT, INDIVISIBLE = "UPDATE m SET v = v + 1", "UPDATE m SET v = v + (SELECT 1)"
OF_ATTRIBUTES = "UPDATE m SET note = concat(note, 'x')"
PROPOSE = SchemaCatalog.propose_at_schema_slot


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with small_steps(), patch.object(execution, "PART_BYTES", 300), Trial(1, nodes=1, replication=1) as cluster:
        yield cluster


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    session = SqlSession(trial)
    session.session.database = unique("plant")
    session(f"CREATE DATABASE {session.session.database}")
    session("CREATE TABLE m (k TAG, note ATTRIBUTE, v INT32)")
    session("INSERT INTO m VALUES " + ", ".join(f"({time}, 'd{time}', '', 0)" for time in range(ROWS)))
    return session


def increments(sql: SqlSession) -> list[int]:
    return [value + len(note) for value, note in sql("SELECT v, note FROM m ORDER BY time")]


def fail_entry(sql: SqlSession, statement: str, position: int, is_applied: bool) -> tuple[Any, CallerError] | None:
    """Let one entry of a statement fail. Return it and the statement's error, unless there are too few entries."""
    bodies = []

    async def propose(catalog: SchemaCatalog, storage: Any, body: Any, deadline: Any) -> Any:
        if not isinstance(body, SettleReceipts):
            bodies.append(body)
            if len(bodies) == position + 1:
                if is_applied:
                    await PROPOSE(catalog, storage, body, deadline)
                raise OutcomeUnknown("planted") if is_applied else CallerError(Status.NO_LEADER, "planted")
        return await PROPOSE(catalog, storage, body, deadline)

    try:
        with patch.object(SchemaCatalog, "propose_at_schema_slot", propose):
            sql(statement)
    except CallerError as error:
        return bodies[position], error
    assert len(bodies) == position
    return None


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("statement", [INCREMENT, INDIVISIBLE, OF_ATTRIBUTES])
def test_following_the_advice_of_an_error_changes_each_row_once(
    trial: Trial, sql: SqlSession, statement: str, is_applied: bool
) -> None:
    executions = 0
    is_divided = False
    for position in count(int(is_applied)):  # the first entry would have to wait for its lease
        text = f"{statement} WHERE k <> '{position}'"
        if (failure := fail_entry(sql, text, position, is_applied)) is None:
            break
        body, error = failure
        trial.poll(lambda: not open_statements(trial), 1_000)
        changed = sum(increments(sql)) - executions * ROWS
        is_divided |= getattr(body, "remaining_from", None) is not None
        assert isinstance(error, OutcomeUnknown) == bool(changed or is_divided)
        if changed == ROWS and statement != OF_ATTRIBUTES:
            assert ("only if iotdb doctor lists it" if is_divided else "check before you repeat it") in error.message
        elif is_divided:
            assert "Run it again" in error.message
            assert sql.counts(text) == {"updated": ROWS - changed}
        executions += isinstance(error, OutcomeUnknown)
    assert increments(sql) == [executions + 1] * ROWS
    assert is_divided == (statement == INCREMENT)


def test_a_statement_beyond_a_limit_changes_nothing(sql: SqlSession) -> None:
    for statement, module, limit, size in (
        (INCREMENT, execution, "STAGED_BYTES_MAX", 1),
        (INDIVISIBLE, execution, "STAGED_BYTES_MAX", 200),
        (INCREMENT, reads, "ROW_BYTES_MAX", 1),
        (OF_ATTRIBUTES, statement_queue, "STAGED_BYTES_MAX", 200),
        (OF_ATTRIBUTES, statement_queue, "STEP_BYTES_MAX", 1),
    ):
        with patch.object(module, limit, size), pytest.raises(CallerError, match=r"too much at once|use INSERT"):
            sql(statement)
    assert increments(sql) == [0] * ROWS


def test_steps_and_entries_are_divided_only_beyond_their_limits(sql: SqlSession) -> None:
    def staged(**limits: int) -> list[tuple[str, ...]]:
        with (
            patch.multiple(reads, STEP_ROWS_MAX=ROWS, **limits),
            patch.object(SchemaCatalog, "propose_at_schema_slot", autospec=True, side_effect=PROPOSE) as propose,
        ):
            assert sql.counts(INCREMENT) == {"updated": ROWS}
        return [call.args[2].steps for call in propose.call_args_list if isinstance(call.args[2], StageRows)]

    def step_rows(**limits: int) -> list[int]:
        return [len(decode_row_step(step)[0]) for steps in staged(**limits) for step in steps]

    ((whole,),) = staged()
    size = sum(map(encoded_bytes, decode_row_step(whole)))
    assert step_rows(STEP_BYTES_MAX=size, ROW_BYTES_MAX=size, STEP_DEVICES_MAX=ROWS) == [ROWS]
    assert step_rows(STEP_BYTES_MAX=size - 1) == step_rows(STEP_DEVICES_MAX=ROWS - 1) == [6, 7]
    entries = staged(STEP_BYTES_MAX=1)
    assert len(entries) < sum(map(len, entries)) == ROWS
    assert all(0 < len("".join(steps)) <= execution.STAGE_BYTES for steps in entries)
    assert increments(sql) == [5] * ROWS
