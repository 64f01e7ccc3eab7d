"""The state that destructive entries have just replaced, pinned in memory until a node has copied it to its disk."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.data.entries import DeleteIntent
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.data.undo_entries import CopyKey
from iotdb_cluster.schema import PathPattern, TreeSnapshot
from iotdb_cluster.storage import ShardReader

logger = logging.getLogger(__name__)

QUEUED_COPIES_MAX = 20_000  # further copies are not made, so that a slow disk cannot exhaust the memory
BACKLOG_COPIES_MAX = 1_000  # with more, the node accepts no further inserts of loads as a leader


class RangeBefore(NamedTuple):
    """A shard before a delete by time and pattern."""

    reader: ShardReader
    delete: DeleteIntent


class RowsBefore(NamedTuple):
    """A shard before a step of a correction, or before an insert of a load."""

    reader: ShardReader
    blocks: Sequence[Block]
    deletes: bool
    writes_nulls: bool = True


class SeriesBefore(NamedTuple):
    """A schema before the series that match some patterns leave it."""

    schema: TreeSnapshot
    patterns: Sequence[PathPattern]


type OldState = RangeBefore | RowsBefore | SeriesBefore | AttributeChanges | None  # None for an empty shard


class QueuedCopy(NamedTuple):
    """A copy that has yet to be written. Call `release` afterwards."""

    key: CopyKey
    old: OldState

    def release(self) -> None:
        if isinstance(self.old, RangeBefore | RowsBefore):
            self.old.reader.close()


class UndoQueue:
    """The queued copies of all replicas of a node, oldest first. It is not replicated.

    No flush, compaction or checkpoint may start before the earlier copies are written: after a crash, the replay of the
    log could not make them again.
    """

    def __init__(self) -> None:
        self.copies: deque[QueuedCopy] = deque()
        self.on_added: Callable[[], None] = lambda: None
        self._overflowed_undo = 0

    @property
    def is_backlogged(self) -> bool:
        return len(self.copies) >= BACKLOG_COPIES_MAX

    def add(self, key: CopyKey, old: OldState) -> None:
        copy = QueuedCopy(key, old)
        if len(self.copies) >= QUEUED_COPIES_MAX:
            copy.release()
            if key.undo != self._overflowed_undo:
                logger.error("this node cannot keep all copies for an UNDO: its disk is too slow to write them")
            self._overflowed_undo = key.undo
            return
        self.copies.append(copy)
        self.on_added()
