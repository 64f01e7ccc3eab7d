"""Materialized views under crashes, delayed writes and slot moves."""

from typing import Any

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.schema.resolved_series import WriteOptions
from iotdb_cluster.coordinator.views import jobs
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.data.splitting import batch_of
from iotdb_cluster.dialects import CURRENT_DIALECT
from tests.coordinator.views.support import CREATE_HOURLY, DAY, WEEK, create_meters, insert, metric, refreshed
from tests.simulator.nodes import META_PORT, node_name
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_delayed_write_of_an_earlier_leader_is_corrected(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(1, partition_interval_ms=WEEK) as trial:
        sql, delayed = create_meters(trial), []
        insert(sql, [(1, "a", 1)])

        async def hold_back(_: WriteService, blocks: Any, *__: Any, **___: Any) -> Any:
            delayed.extend(blocks)
            raise OutcomeUnknown("the write timed out")

        with monkeypatch.context() as patch:
            patch.setattr(WriteService, "write_table_rows", hold_back)
            sql(CREATE_HOURLY)
            trial.until(lambda: bool(delayed))
            trial.crash(earlier := trial.leader(0))
        sql = SqlSession(trial, earlier % 3 + 1)
        insert(sql, [(2, "a", 3)])
        assert refreshed(sql) == [(0, "a", 2)]
        trial.restart(earlier)
        trial.until_serving()
        node, options = trial.nodes[earlier], WriteOptions(CURRENT_DIALECT)
        assert (
            trial.run(node.coordinator.writer.insert(batch_of(delayed), 0, node.context.deadline(5_000), options)) == []
        )
        assert refreshed(sql) == [(0, "a", 2)]


@pytest.mark.slow
def test_changes_survive_checkpoints_and_the_removal_of_their_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "PAUSE_MS_MIN", DAY)
    monkeypatch.setattr(Trial, "removes", True)
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK) as trial:
        sql = create_meters(trial)
        rows = [(week * WEEK, "a", 0) for week in range(12)]
        insert(sql, rows)
        sql(CREATE_HOURLY)
        assert refreshed(sql) == rows

        def restart() -> None:
            sql("FLUSH")
            trial.restart_all()

        def join() -> None:
            trial.add(2)
            trial.until(lambda: len(trial.state().nodes) == 2 and trial.state().change is None)

        def remove() -> None:
            assert all(machine.data.shards() for machine in trial.machines(2).values())
            trial.send_command(1, "remove-node", target=f"{node_name(2)}:{META_PORT}")
            trial.until(lambda: len(trial.state().nodes) == 1 and trial.state().change is None)

        for value, event in enumerate((restart, join, remove), 1):
            rows[1:] = [(time, meter, value) for time, meter, _ in rows[1:]]
            insert(sql, rows[1:])
            event()
            assert refreshed(sql) == rows
            assert metric(trial, "computed_rows_total") == value * len(rows[1:])
