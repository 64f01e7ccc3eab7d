"""Creates a node's background work: checkpoints, snapshots, gossip, admission, leadership, compaction, expiry."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.cleanup import MetadataCleanup
from iotdb_cluster.cluster.maintenance.clock_keeper import ClockKeeper
from iotdb_cluster.cluster.maintenance.compaction import Compaction
from iotdb_cluster.cluster.maintenance.expiry import Expiry
from iotdb_cluster.cluster.maintenance.freezing import stores_view
from iotdb_cluster.cluster.maintenance.grace_timer import GraceTimer
from iotdb_cluster.cluster.maintenance.memory_pressure import FreedMemory, MemoryPressure
from iotdb_cluster.cluster.maintenance.memtable_sorting import sorting_job
from iotdb_cluster.cluster.maintenance.scrubber import Scrubber
from iotdb_cluster.cluster.maintenance.undo_adoption import UndoAdoption
from iotdb_cluster.cluster.maintenance.undo_copies import UndoCopies
from iotdb_cluster.cluster.maintenance.undo_eviction import UndoEviction
from iotdb_cluster.cluster.maintenance.undo_expiry import UndoExpiry
from iotdb_cluster.cluster.replicas import (
    AdmissionControl,
    Bandwidth,
    DiskSpace,
    ForcedRecovery,
    Gossip,
    Health,
    Leadership,
    MetaMachine,
    NodeContext,
    PeerLinks,
    ReplicaComparison,
    Replicas,
    SnapshotReceiver,
    SnapshotSender,
    StepDown,
    Vitals,
)
from iotdb_cluster.cluster.serving import (
    CensusServing,
    ComparedInserts,
    ConditionalChanges,
    LinkChangeServing,
    LoadComparisons,
    PointServing,
    SchemaServing,
    UndoSources,
    WriteServing,
)


class Maintenance:
    """The background services of a node, wired together. The node keeps its `loops` running, by name.

    The services that have no loop register their jobs with the node's runner.
    `is_leaving(group, replica)` returns whether a replica is about to be removed, and so should not be leader.
    """

    def __init__(
        self, node: NodeContext, machine: MetaMachine, replicas: Replicas, is_leaving: Callable[[int, int], bool]
    ) -> None:
        self.points = PointServing(node)
        node.exit_stack.callback(self.points.close)
        SchemaServing(node)
        LinkChangeServing(node)
        links = self.links = PeerLinks(node)
        comparison = self.comparison = ReplicaComparison(node, links)
        CensusServing(node, comparison)
        self.cleanup = MetadataCleanup(node)
        disk = DiskSpace(node.world, node.settings, lambda: node.log.lacks_spares)
        undo_copies = UndoCopies(node, replicas.undo_queue, lambda: disk.free_bytes)
        undo_sources = UndoSources(node, undo_copies.path)
        checkpointer = self.checkpointer = Checkpointer(node, machine, self.points, undo_copies)
        self.scrubber = Scrubber(node, machine, checkpointer, comparison)
        self.freed_memory = FreedMemory(node)
        self.memory_pressure = MemoryPressure(node, checkpointer.memory_bytes)
        vitals = Vitals(node, links, checkpointer.disk_work.stalled_ms)
        bandwidth = self.bandwidth = Bandwidth(node)
        gossip = self.gossip = Gossip(
            node,
            links,
            bandwidth,
            lambda: disk.free_bytes,
            checkpointer.low_water_for,
            checkpointer.apply_low_water,
            vitals.current,
        )
        node.undo_space.free_bytes = gossip.recent_free_bytes
        health = self.health = Health(node, links, gossip)
        self.sender = SnapshotSender(node, bandwidth, checkpointer.pin_checkpoint, comparison)
        receiver = SnapshotReceiver(node, bandwidth, checkpointer.flush_matching)
        node.exit_stack.push_async_callback(self.sender.close)
        admission = AdmissionControl(
            node.settings, node.memory.memtables, node.id, gossip.free_bytes, partial(stores_view, node)
        )
        self.compaction = Compaction(node, machine, checkpointer, lambda: disk.free_bytes)
        writes = WriteServing(node, admission)
        ComparedInserts(node, writes)
        LoadComparisons(node)
        ConditionalChanges(node, writes)
        replicas.connect(self.sender, receiver, admission, ForcedRecovery(node, checkpointer.checkpoint))
        replicas.on_close(
            lambda group_id: self.points.end_group(group_id, "its data moved to other nodes"),
            undo_sources.end_group,
            self.sender.forget,
            receiver.forget,
            checkpointer.forget,
        )

        def is_moving(group_id: int) -> bool:
            return any(group_id in (move.source, move.target) for move in node.meta.state.moves)

        leadership = Leadership(
            node.world, node.driver, node.id, health, admission.lacks_space, gossip.has_applied, is_leaving, is_moving
        )
        self.expiry = Expiry(node, gossip, health, checkpointer)
        GraceTimer(node)
        UndoExpiry(node)
        UndoEviction(node, undo_copies)
        UndoAdoption(node, undo_copies)
        node.runner.add(sorting_job(node))
        self.loops = {
            "gossip": gossip.run,
            "choice of leaders": leadership.run,
            "pings": links.run,
            "stepping down": StepDown(node, links).run,
            "vitals": vitals.run,
            "search for slow nodes": health.run,
            "comparison of clocks": ClockKeeper(node, gossip).run,
        }
