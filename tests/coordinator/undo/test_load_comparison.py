"""A spool's truncated times are compared with the stored rows of every shard before any row is stored."""

import numpy as np
import pytest

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.session_memory import PortMemory, SessionMemory
from iotdb_cluster.tables.writes.batches import TableBatch
from tests.coordinator.undo.support import WEEK
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def commit(trial: Trial, sql: SqlSession, rows: list[tuple[int, int, str]]) -> None:
    """Check and store rows of a time, the nanoseconds that were cut off it, and a tag."""
    node = trial.nodes[1]
    writer = node.coordinator.bulk_writer
    table = node.context.meta.state.tables.get("plant", "pumps")
    assert table is not None
    times, remainders, pumps = zip(*rows, strict=True)
    values = {
        table.by_name["pump"]: Column.of(DataType.TEXT, pumps),
        table.by_name["flow"]: Column.of(DataType.INT64, remainders),
    }
    account = node.context.memory.buffers.add_child("test", lambda: 1 << 30, lambda: 0)
    memory = PortMemory(account, "rows", "wait", lambda text: CallerError(Status.WRITE_PROCESS_REJECT, text))
    spool = writer.create_spool(SessionMemory(memory, "test"))

    async def run() -> None:
        await spool.add(TableBatch(table, np.array(times), values, np.array(remainders)), 0)
        checked = await writer.check(sql.session, spool)
        await writer.store(sql.session, spool, checked.load, has_original_times=True)

    try:
        trial.run(run())
    finally:
        spool.clear()


@pytest.mark.parametrize("rows_per_pump", [3, 200])
def test_collision_in_any_shard_is_named_before_a_row_is_stored(rows_per_pump: int) -> None:
    with Trial(3, nodes=3, replication=1, shard_min_devices=2) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE pumps (pump TAG, flow INT64)")
        stored = [(n % 3 * WEEK + 2 * n, 250, f"p{pump}") for n in range(rows_per_pump) for pump in range(30)]
        commit(trial, sql, stored)
        commit(trial, sql, stored)
        new = [(time + 1, 7, pump) for time, _, pump in stored] + [(0, 9, "other")]
        for time, _, pump in stored[::-19][:5]:
            shown = np.datetime_as_string(np.datetime64(time, "ms"), timezone="UTC")
            with pytest.raises(CallerError, match=f"time = {shown}, pump = '{pump}' would overwrite a stored value"):
                commit(trial, sql, [*new[:50], (time, 251, pump), *new[50:]])
        assert sql("SELECT count(*), sum(flow) FROM pumps") == [(len(stored), 250 * len(stored))]
        commit(trial, sql, new)
        assert sql("SELECT count(*) FROM pumps") == [(len(stored) + len(new),)]
