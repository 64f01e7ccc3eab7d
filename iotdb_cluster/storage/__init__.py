"""The columnar storage engine, which stores the points of one replica.

A `Store` is a directory of shards. A shard (`ShardId`) holds the points of one database, time partition and bucket.
Writes, deletions and expiry arrive in log order, each with its position (slot epoch, log index), and go to a memtable.
`seal` freezes memtables and returns flush jobs, which a worker turns into immutable chunk files. `reader` pins a
snapshot of a shard: `ShardReader` reads one device, and `scan_devices`, `summarize_shards` and `latest_points` read
many devices from several readers at once.

Each subpackage imports only those before it: `codecs`, `disk`, `rows`, `statistics`, `chunk`, `memory`, `shared`,
`shards`, `read`, `latest`, `maintenance`.

Call `write`, `delete`, `expire`, `open_shard`, `drop_shard`, `seal`, `reader`, `pick_compaction` and a job's `finish`
on the event loop. A job's `run` and all methods of a reader may be called on any thread.

Methods raise `SystemFault` if the disk fails, its subclass `CorruptData` if stored bytes are corrupt, and
`InvariantViolation` if the caller violates the order of positions.
"""

from iotdb_cluster.storage.bounds import ValueBounds
from iotdb_cluster.storage.chunk.inspection import chunk_facts
from iotdb_cluster.storage.compaction import hidden_upto
from iotdb_cluster.storage.copies import PinnedUnit
from iotdb_cluster.storage.counters import ScanCounters
from iotdb_cluster.storage.device_scan import DeviceRows, has_long_history, scan_devices
from iotdb_cluster.storage.device_totals import DeviceTotals
from iotdb_cluster.storage.digest import digest_of
from iotdb_cluster.storage.interface import ReadInterface
from iotdb_cluster.storage.latest.search import latest_points
from iotdb_cluster.storage.reader import UnitReader
from iotdb_cluster.storage.shard_scan import scan_shards, summarize_shards
from iotdb_cluster.storage.shared.jobs import AnyCompactionJob, AnyFlushJob
from iotdb_cluster.storage.skipping import statistics_disabled, statistics_enabled
from iotdb_cluster.storage.stage import Stage, StagedUnit
from iotdb_cluster.storage.statistics.series import statistics_of
from iotdb_cluster.storage.statistics.sums import round_values
from iotdb_cluster.storage.store import Store
from iotdb_cluster.storage.types import FileInfo, MergeRequest, StoreOptions, UnitId

__all__ = [
    "AnyCompactionJob",
    "AnyFlushJob",
    "DeviceRows",
    "DeviceTotals",
    "FileInfo",
    "MergeRequest",
    "PinnedUnit",
    "ReadInterface",
    "ScanCounters",
    "Stage",
    "StagedUnit",
    "Store",
    "StoreOptions",
    "UnitId",
    "UnitReader",
    "ValueBounds",
    "chunk_facts",
    "digest_of",
    "has_long_history",
    "hidden_upto",
    "latest_points",
    "round_values",
    "scan_devices",
    "scan_shards",
    "statistics_disabled",
    "statistics_enabled",
    "statistics_of",
    "summarize_shards",
]
