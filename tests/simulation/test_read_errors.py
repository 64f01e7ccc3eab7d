"""Queries on a disk that fails to read data files."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow

SERIES = "root.plant.pump.flow"


def write_to_files(trial: Trial) -> None:
    trial.run(trial.client(1).insert("root.plant.pump", "flow", 1, 1.5))
    trial.execute("FLUSH")


@pytest.mark.parametrize("through", [1, 2, 3])
def test_a_query_retries_a_read_that_the_disk_has_failed(through: int, caplog: pytest.LogCaptureFixture) -> None:
    with Trial(1) as trial:
        write_to_files(trial)
        for number in trial.numbers:
            trial.disk(number).inject("read", ".chunk", times=2)
        assert trial.run(trial.client(through).points(SERIES)) == {1: 1.5}
        assert "a read failed" in caplog.text


def test_an_only_replica_reports_the_failed_read_and_serves_again_afterwards() -> None:
    with Trial(1, 1, replication=1) as trial:
        write_to_files(trial)
        trial.disk(1).inject("read", ".chunk", times=10_000)
        with pytest.raises(CallerError, match=r"a file cannot be read.*\.chunk.*Input/output error"):
            trial.run(trial.client(1).points(SERIES))
        trial.disk(1).rules.clear()
        assert trial.run(trial.client(1).points(SERIES)) == {1: 1.5}
