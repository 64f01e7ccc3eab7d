"""An older node could not apply the definition of a reference table."""

import pytest

from iotdb_cluster.cluster.membership import registration
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta.levels import FEATURE_LEVELS
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_a_reference_table_waits_for_the_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registration, "LEVEL", FEATURE_LEVELS["reference_tables"] - 1)
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        with pytest.raises(CallerError, match="finish the upgrade first"):
            sql("CREATE REFERENCE TABLE turbines (turbine TAG, rated DOUBLE)")
        assert sql("SHOW TABLES") == []
