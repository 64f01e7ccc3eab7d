"""`python -m iotdb_cluster` is the command `iotdb`."""

from __future__ import annotations

import sys

from iotdb_cluster.cli.main import main

sys.exit(main())
