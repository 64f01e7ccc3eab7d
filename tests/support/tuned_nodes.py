"""Runs real nodes whose thresholds have test values. As a program, it is `iotdb` with the values of a JSON file."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any
from unittest.mock import patch

from iotdb_cluster.cli.local_cluster import loopback
from iotdb_cluster.cli.main import main
from tests.simulator.thresholds import use_thresholds
from tests.support.processes import Processes


def tuned(cluster: Processes, thresholds: Mapping[str, float]) -> Processes:
    """Make the nodes of an unstarted cluster use these thresholds at each start, and return the cluster."""
    if not thresholds:
        return cluster
    file = cluster.directory / "thresholds.json"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(thresholds, indent=0))
    launch = cluster.loopback.launch
    spawn = loopback.spawn

    def spawn_tuned(command: Sequence[str], directory: Path, environment: Mapping[str, str], console: IO[bytes]) -> Any:
        command = [sys.executable, "-P", "-m", __name__, str(file), *command[command.index("node") :]]
        return spawn(command, directory, {**environment, "OPENBLAS_NUM_THREADS": "1"}, console)

    cluster.loopback.launch = patch.object(loopback, "spawn", spawn_tuned)(launch)
    return cluster


if __name__ == "__main__":
    with use_thresholds(json.loads(Path(sys.argv.pop(1)).read_text())):
        sys.exit(main())
