"""The state machine of one data group, driven by the group's log: series schemas, and points in units.

* `encode`, `encode_insert`, `encode_units`, `decode_points`: log entries, format version 1 (`entries`, `blocks`).
* `split_by_partition`, `cut`: cut the blocks of a call into entries (`cutting`).
* `DataGroup`: applies entries, validates proposals, answers reads, makes checkpoints (`group`), and pins their files
  for a copy (`copies`).
* `fenced`, `export`, `pin_fenced`, `imports`, `stage` of a `DataGroup`: slot moves (`view`, `handoff`, `moves`).
* `due_actions`, `DeleteProgress`: the next proposals for open deletes (`deletes`).
* `Result`, `NotReady`, `Retiring`, `StaleRequest`: outcomes, as are `Moved` and `StaleSchema` in `errors`.
"""

from iotdb_cluster.data.bodies import Body, Kind
from iotdb_cluster.data.checkpoints import newest_index
from iotdb_cluster.data.content import Content, PinnedContent, digests_of, merged_digests
from iotdb_cluster.data.copies import CopiedFile, GroupCopy
from iotdb_cluster.data.cutting import cut, span_of, split_by_partition, times_of
from iotdb_cluster.data.deletes import DeleteAction, DeleteProgress, due_actions
from iotdb_cluster.data.digests import Pinned
from iotdb_cluster.data.entries import (
    INSERTS,
    UNIT_BYTES,
    AlterSeries,
    CreateSeries,
    DeleteIntent,
    DeleteUnit,
    DropStorageGroup,
    EnsureSeries,
    EnsureSets,
    Expire,
    ExpirePaths,
    Header,
    IntentKind,
    ListPartition,
    OpenUnit,
    SetAttributes,
    decode_header,
    decode_points,
    encode,
    encode_insert,
    encode_units,
    has_points,
    units_of,
)
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import Discard, Dissolve, DropSlots, Fence, Import, Own, Ready, Runs, runs_of, slots_in
from iotdb_cluster.data.outcomes import NotReady, Retiring, StaleRequest
from iotdb_cluster.data.set_lookups import SetLookup, SetRequest, SetSchema
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.data.state import StorageGroupState
from iotdb_cluster.data.view import Held

__all__ = [
    "INSERTS",
    "UNIT_BYTES",
    "AlterSeries",
    "Body",
    "Content",
    "CopiedFile",
    "CreateSeries",
    "DataGroup",
    "DeleteAction",
    "DeleteIntent",
    "DeleteProgress",
    "DeleteUnit",
    "Discard",
    "Dissolve",
    "DropSlots",
    "DropStorageGroup",
    "EnsureSeries",
    "EnsureSets",
    "Expire",
    "ExpirePaths",
    "Fence",
    "GroupCopy",
    "Header",
    "Held",
    "Import",
    "IntentKind",
    "Kind",
    "ListPartition",
    "NotReady",
    "OpenUnit",
    "Own",
    "Pinned",
    "PinnedContent",
    "Ready",
    "Retiring",
    "Runs",
    "SetAttributes",
    "SetLookup",
    "SetRequest",
    "SetSchema",
    "ShardMap",
    "StaleRequest",
    "StorageGroupState",
    "cut",
    "decode_header",
    "decode_points",
    "digests_of",
    "due_actions",
    "encode",
    "encode_insert",
    "encode_units",
    "has_points",
    "merged_digests",
    "newest_index",
    "runs_of",
    "slots_in",
    "span_of",
    "split_by_partition",
    "times_of",
    "units_of",
]
