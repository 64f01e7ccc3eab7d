"""A cell in which a data group records changes must not reach into two windows of a view."""

from datetime import UTC, datetime

import numpy as np
import pytest

from iotdb_cluster.sql import ParseContext
from iotdb_cluster.table_sql.views.analysis import plan_rollup
from tests.coordinator.views.lone_node import analyzed
from tests.coordinator.views.support import HOUR

CLOCK_CHANGES = {
    "Europe/Berlin": ["2025-03-30T01:00Z", "2025-10-26T01:00Z"],
    "Australia/Lord_Howe": ["2025-04-05T15:00Z", "2025-10-04T15:30Z"],
    "Pacific/Chatham": ["2025-04-05T14:00Z", "2025-09-27T14:00Z"],
}


@pytest.mark.parametrize("zone", CLOCK_CHANGES)
@pytest.mark.parametrize(("length", "offset"), [("1h", "5m"), ("20m", "7m"), ("610s", "0s"), ("1d", "140m")])
def test_each_cell_around_a_clock_change_is_within_one_window(zone: str, length: str, offset: str) -> None:
    query = f"SELECT time_bucket({length}, time, '{zone}', {offset}) AS time, max(kw) AS kw FROM meters GROUP BY 1"
    windows = plan_rollup(query, ParseContext(UTC), lambda *_: analyzed()[0].source).windows
    for change in CLOCK_CHANGES[zone]:
        change_ms = int(datetime.fromisoformat(change).timestamp()) * 1000
        for time in range(change_ms - 2 * HOUR, change_ms + 2 * HOUR, 300_000):
            first, last = windows.bounds(time)
            for edge in first, last:
                ((low, high),) = windows.cells_of(np.array([edge]))
                assert first <= low <= high <= last, (change, time)
