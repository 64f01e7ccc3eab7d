"""A distributed time-series database in which each node is one asyncio process. Start at docs/design/README.md."""

import sys

from iotdb_cluster.common.processor import ProcessorCheck

__version__ = "0.10.0"  # clients see the version of the IoTDB protocol instead

sys.meta_path.insert(0, ProcessorCheck())
