"""Runs the `iotdb` command for `python -m iotdb_cluster`."""

from __future__ import annotations

import sys

from iotdb_cluster.cli.main import main

sys.exit(main())
