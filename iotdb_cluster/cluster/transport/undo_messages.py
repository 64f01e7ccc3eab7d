"""The calls by which an undo finds, reads and writes what a statement has removed. They exist since level 11."""

from __future__ import annotations

from collections.abc import Sequence
from types import NoneType

from iotdb_cluster.cluster.transport.messages import RemoteFailure
from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod, WithBuffers
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.data.undo_entries import CopyKey
from iotdb_cluster.schema.series_declaration import DeclaredSeries


class StoredSource(PeerMessage, frozen=True):
    """The schema of a database or, with a `shard_key`, the points of a shard from `low` to `high`.

    `pattern` is a regular expression for the paths of the series, or None for all of them.
    """

    group: int
    database_id: int
    slot: int
    epoch: int
    shard_key: int | None = None
    pattern: str | None = None
    low: int = 0
    high: int = 0


class SourceCursor(PeerMessage, frozen=True):
    """An open source on a node."""

    node: int
    number: int


class SourcePage(WithBuffers, frozen=True):
    """A part of a source. A buffer has blocks as in an INSERT. The last page has nothing but `is_end`."""

    series: Sequence[DeclaredSeries] = ()
    attributes: AttributeChanges | None = None
    is_end: bool = False


class KeptFilePiece(PeerMessage, frozen=True):
    name: str
    offset: int


# Request: the id of a record. Response: the copies that the node has for it, including those that were still queued.
LIST_COPIES = PeerMethod("list undo copies", int, list[CopyKey])
# Response: the bytes that the node keeps, by the id of each record.
MEASURE_KEPT = PeerMethod("measure undo", NoneType, dict[int, int], read=True)
# Writes the queued copies, and removes those of the records that have ended.
SETTLE_COPIES = PeerMethod("settle undo copies", NoneType, NoneType)
# Request: a leaving node. Response: whether the receiver has finished fetching the copies that only that node has.
ADOPT_COPIES = PeerMethod("adopt undo copies", int, bool)
# Response: the size of each file, by name.
LIST_KEPT_FILES = PeerMethod("list undo files", NoneType, dict[str, int])
READ_KEPT_FILE = PeerMethod("read undo file", KeptFilePiece, memoryview, read=True)
OPEN_COPY = PeerMethod("open undo copy", CopyKey, SourceCursor)
# Request: copies of one step of a delete. Their pages may have rows of several shards. Level 12.
OPEN_COPIES = PeerMethod("open undo copies", list[CopyKey], SourceCursor)
OPEN_STORED = PeerMethod("open undo source", StoredSource, SourceCursor)
PULL_SOURCE = PeerMethod("pull undo source", int, SourcePage)
# Like `FILL_CELLS`, but it compares no values, and treats the internal series of a table like fields.
RESTORE_CELLS = PeerMethod("restore cells", memoryview, list[int])
# Like `PROPOSE_TOGETHER`, for such entries without common cells. Level 12.
RESTORE_TOGETHER = PeerMethod("restore cells together", memoryview, list[tuple[None, RemoteFailure | None]])
# Like `RESTORE_CELLS`, but it also writes the values that are stored already. Level 12.
CONFIRM_CELLS = PeerMethod("confirm cells", memoryview, list[int])
# Request: `u32 group`, then a CHANGE_ROWS entry with two blocks: the values of a step, and those before it. Its
# `RowChange` has the record, number and step of that step's copy.
REVERT_CELLS = PeerMethod("revert cells", memoryview, list[int])
