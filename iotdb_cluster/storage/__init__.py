"""The columnar storage engine, which stores the points of one replica.

A `Store` is a directory of shards. A shard (`ShardId`) holds the points of one database, time partition and bucket.
Writes, deletions and expiry arrive in log order, each with its position (slot epoch, log index), and go to a memtable.
`seal` freezes memtables and returns flush jobs, which a worker turns into immutable chunk files. `reader` pins a
snapshot of a shard: `ShardReader` reads one device. A `ShardRead` selects many devices in several readers, for
`scan_devices`, `scan_shards`, `summarize_shards`, `end_rows` and `latest_points`.

Each subpackage imports only those before it: `codecs`, `disk`, `rows`, `statistics`, `chunk`, `memory`, `shared`,
`shards`, `read`, `latest`, `maintenance`.

Call `write`, `delete`, `expire`, `open_shard`, `drop_shard`, `seal`, `reader`, `compaction.pick` and a job's `finish`
on the event loop. A job's `run` and all methods of a reader may be called on any thread.

Methods raise `SystemFault` if the disk fails, its subclass `CorruptData` if stored bytes are corrupt, and
`InvariantViolation` if the caller violates the order of positions.
"""

from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.inspection import describe_chunk_file
from iotdb_cluster.storage.disk.move_stage import MoveStage, StagedShard
from iotdb_cluster.storage.latest.search import latest_points
from iotdb_cluster.storage.maintenance.compaction_policy import expired_up_to
from iotdb_cluster.storage.maintenance.shared_jobs import AnyCompactionJob, AnyFlushJob
from iotdb_cluster.storage.read.device_scan import DeviceRows, has_long_history, scan_devices
from iotdb_cluster.storage.read.digest import digest_of
from iotdb_cluster.storage.read.end_rows import end_rows
from iotdb_cluster.storage.read.interface import ReadInterface
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.shard_scan import scan_cost, scan_shards, summarize_shards
from iotdb_cluster.storage.read.skipping import statistics_disabled, statistics_enabled
from iotdb_cluster.storage.read.summarizer import SummarizedRows, WindowRequest
from iotdb_cluster.storage.read.value_bounds import ValueBounds
from iotdb_cluster.storage.row_keys import RowKeys
from iotdb_cluster.storage.shards.copies import PinnedShard
from iotdb_cluster.storage.statistics.sums import round_values
from iotdb_cluster.storage.store import Store
from iotdb_cluster.storage.types import ExpectedShard, FileExtent, FileInfo, MergeRequest, ShardId, StoreOptions

__all__ = [
    "AnyCompactionJob",
    "AnyFlushJob",
    "DeviceRows",
    "ExpectedShard",
    "FileExtent",
    "FileInfo",
    "MergeRequest",
    "MoveStage",
    "PinnedShard",
    "ReadInterface",
    "RowKeys",
    "ScanCounters",
    "ShardId",
    "ShardRead",
    "ShardReader",
    "StagedShard",
    "Store",
    "StoreOptions",
    "SummarizedRows",
    "ValueBounds",
    "WindowRequest",
    "describe_chunk_file",
    "digest_of",
    "end_rows",
    "expired_up_to",
    "has_long_history",
    "latest_points",
    "round_values",
    "scan_cost",
    "scan_devices",
    "scan_shards",
    "statistics_disabled",
    "statistics_enabled",
    "summarize_shards",
]
