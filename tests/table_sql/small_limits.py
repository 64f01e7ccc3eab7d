"""Runs the `iotdb` command with limits so low that a few hundred rows take the paths of a large table."""

import sys
from unittest.mock import patch

from iotdb_cluster.cli.main import main

LIMITS = {
    "early_stops.COUNTED_DEVICES_MIN": 2,
    "execution.READ_AHEAD_BYTES": 2_000,
    "early_stops.FIRST_ROWS": 4,
    "stages.BATCH_BYTES": 4_000,
    "neighbor_edges.EDGE_BYTES_MAX": 8_000,
}

if __name__ == "__main__":
    for name, value in LIMITS.items():
        patch(f"iotdb_cluster.table_sql.execute.{name}", value).start()
    sys.exit(main())
