"""Background work finds the current time partition by the cluster's stored interval, not by the configured one."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.meta import UNIT_KEY
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

FIXED_VALUES = Settings.fixed_values


def legacy_values(settings: Settings) -> dict[str, Any]:
    """Return what the first release stored: the interval in milliseconds, whatever the unit of the timestamps."""
    values = FIXED_VALUES(settings) | {"partition_interval_ms": settings.partition_interval_ms}
    del values[UNIT_KEY]
    return values


def test_compaction_and_cleanup_use_the_interval_of_a_cluster_with_legacy_time_units() -> None:
    search = DatabaseState.shards_of
    with (
        patch.object(Settings, "fixed_values", legacy_values),
        patch.object(DatabaseState, "shards_of", autospec=True, side_effect=search) as searches,
        Trial(1, 1, replication=1, partition_interval_ms=DAY_MS, timestamp_precision="us") as trial,
    ):
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql(f"CREATE TABLE m (site TAG, v DOUBLE) WITH (TTL = {DAY_MS})")
        old, recent, ahead = ((trial.world.clock.wall_ms() + hours * HOUR_MS) * 1_000 for hours in (-3, 0, 3))
        sql(f"INSERT INTO m VALUES ({old}, 'a', 1), ({recent}, 'b', 1), ({ahead}, 'c', 1)")
        trial.simulation.run_until(25_000)

        (machine,) = trial.machines(1).values()
        assert old // DAY_MS < machine.data.store.current_partition < recent // DAY_MS
        searched = [call.args[1] for call in searches.call_args_list]
        assert searched[-3:] == [time // DAY_MS for time in (recent, old, ahead)]
