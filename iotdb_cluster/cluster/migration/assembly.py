"""Creates a node's services for slot moves and repairs."""

from __future__ import annotations

from iotdb_cluster.cluster.maintenance import Checkpointer
from iotdb_cluster.cluster.migration.bandwidth import Bandwidth
from iotdb_cluster.cluster.migration.file_copy import Fetcher, SharedCopies
from iotdb_cluster.cluster.migration.moves import SlotMoves
from iotdb_cluster.cluster.migration.repair import Repair
from iotdb_cluster.cluster.migration.source import MoveSource
from iotdb_cluster.cluster.migration.target import MoveTarget
from iotdb_cluster.cluster.replicas import NodeContext


class Migration:
    """The services for slot moves and repairs, which share the file transfer and its bandwidth limit.

    Backups also use `copies` and `fetcher`.
    """

    def __init__(self, node: NodeContext, checkpointer: Checkpointer) -> None:
        def operations() -> int:
            """Return the number of client operations served, excluding the log entries of slot moves."""
            return node.driver.operations() - sum(machine.data.moving_entries for machine in node.machines.values())

        self.copies = SharedCopies(node, Bandwidth(node, operations))
        self.fetcher = Fetcher(node, Bandwidth(node, operations))
        self.moves = SlotMoves(node)
        source = MoveSource(node, self.copies, checkpointer)
        target = MoveTarget(node, self.fetcher)
        repair = Repair(node, self.copies, self.fetcher, checkpointer)
        node.endings.callback(self.copies.close)
        node.endings.push_async_callback(target.close)
        self.loops = [part.run for part in (self.copies, repair, self.moves, source, target)]
