"""Creates a node's services for slot moves and repairs."""

from __future__ import annotations

from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.slot_moves.copy_reports import CopyReports
from iotdb_cluster.cluster.slot_moves.file_copy import CopyServer, FileFetcher
from iotdb_cluster.cluster.slot_moves.moves import SlotMoves
from iotdb_cluster.cluster.slot_moves.repair import ShardRepair
from iotdb_cluster.cluster.slot_moves.restore_target import RestoreTarget
from iotdb_cluster.cluster.slot_moves.source import MoveSource
from iotdb_cluster.cluster.slot_moves.target import MoveTarget
from iotdb_cluster.runtime.node_tasks import FatalTask


class SlotMoveServices:
    """The services for slot moves and repairs, which share the file transfer and its bandwidth limit.

    Backups and restores also use `copies` and `fetcher`.
    """

    def __init__(self, node: NodeContext, maintenance: Maintenance) -> None:
        self.copies = CopyServer(node, maintenance.bandwidth)
        self.fetcher = FileFetcher(node, maintenance.bandwidth)
        self.moves = SlotMoves(node)
        source = MoveSource(node, self.copies, maintenance.checkpointer, maintenance.comparison)
        target = MoveTarget(node, self.fetcher)
        repair = ShardRepair(
            node, self.copies, self.fetcher, maintenance.checkpointer, maintenance.comparison, maintenance.health
        )
        RestoreTarget(node, self.fetcher)
        CopyReports(node)
        node.exit_stack.callback(self.copies.close)
        node.exit_stack.push_async_callback(target.close)
        self.loops = {
            FatalTask.REPAIRS: repair.run,
            "slot moves": self.moves.run,
            "outgoing slots": source.run,
            "incoming slots": target.run,
        }
