"""The statement queue of a table in checkpoints, slot moves and clusters with older nodes."""

from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.corrections.statement_driver import StatementDriver
from tests.coordinator.corrections.test_atomicity import open_statements
from tests.simulator.tables.clients import small_steps
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_committed_statements_survive_a_slot_move_and_a_checkpoint() -> None:
    with small_steps(), Trial(1, nodes=1, replication=1, write_timeout_ms=500) as trial:
        sql, tables = SqlSession(trial), [f"t{number}" for number in range(6)]
        sql("CREATE DATABASE plant")
        with patch.object(StatementDriver, "advance", return_value=False):
            for table in tables:
                sql(f"CREATE TABLE {table} (k TAG, n ATTRIBUTE)")
                sql(f"INSERT INTO {table} VALUES (0, 'a', '0'), (0, 'b', '0'), (0, 'c', '0')")
                with pytest.raises(OutcomeUnknown, match="will complete"):
                    sql(f"UPDATE {table} SET n = concat(n, '1')")
            trial.add(2)
            trial.numbers.append(2)
            trial.until_serving()
            trial.until(lambda: trial.state().change is None)
            assert any(machine.data.tables_with_statements() for machine in trial.machines(2).values())
            sql("FLUSH")
            trial.restart_all()
        trial.until(lambda: not open_statements(trial))
        assert [sql(f"SELECT n FROM {table}") for table in tables] == [[("01",)] * 3] * len(tables)
