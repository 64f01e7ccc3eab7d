"""Runs the `iotdb` command with limits so low that a few hundred rows take the paths of a large table."""

import sys
from unittest.mock import patch

from iotdb_cluster.cli.main import main

LIMITS = {
    "early_stops.COUNTED_DEVICES_MIN": 2,
    "event_windows.ROWS_PER_REQUEST": 2,
    "execution.READ_AHEAD_BYTES": 2_000,
    "early_stops.FIRST_ROWS": 4,
    "stages.BATCH_BYTES": 4_000,
    "neighbor_edges.EDGE_BYTES_MAX": 8_000,
}
STORAGE_LIMITS = {
    "common.sparse_columns.SPARSE_ROWS_MIN": 4,
    "storage.rows.grouping.NARROW_SERIES_MAX": 3,
    "storage.chunk.page_filters.PAGE_VALUES_MIN": 2,
    "storage.read.rare_values.GROUP_ROWS_MIN": 8,
}

if __name__ == "__main__":
    for name, value in LIMITS.items():
        patch(f"iotdb_cluster.table_sql.execute.{name}", value).start()
    for name, value in STORAGE_LIMITS.items():
        patch(f"iotdb_cluster.{name}", value).start()
    sys.exit(main())
