"""The rows of a refused write are freed at once, so that a client which keeps retrying cannot fill a node's memory."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.simulator.client import InsertRow
from tests.support.garbage import cyclic_garbage
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow


def test_refused_writes_leave_no_rows_to_the_garbage_collector() -> None:
    with Trial(1, 1, replication=1) as trial:
        trial.execute("CREATE TIMESERIES root.plant.pump.running WITH DATATYPE=BOOLEAN, ENCODING=PLAIN")
        trial.execute("SET STORAGE GROUP TO root.recent")
        trial.execute("SET TTL TO root.recent 1000")
        client = trial.client(1)

        async def write() -> None:
            for device in ("root.plant.pump", "root.recent.pump"):
                with pytest.raises(CallerError):
                    await client.insert(device, "running", 1, 1.5)
                with pytest.raises(CallerError):
                    await client.insert_tablets([[InsertRow(device, time, {"running": 1.5}) for time in range(10)]])

        garbage = cyclic_garbage(lambda: trial.run(write()))
        assert not garbage.keys() & {"InsertCall", "BlockPiece", "Tablet", "RowBlock"}
