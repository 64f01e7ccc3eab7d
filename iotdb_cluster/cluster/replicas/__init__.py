"""Manages a node's replicas: opening and closing them, snapshots, read barriers, leadership and admission."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas.admission import DISK_FULL_ADVICE, AdmissionControl, DiskSpace
from iotdb_cluster.cluster.replicas.bandwidth import Bandwidth
from iotdb_cluster.cluster.replicas.barriers import (
    barrier_at_leader,
    has_applied,
    leader_replica,
    local_replica,
    read_pinned,
    wait_until_applied,
    wait_until_current,
)
from iotdb_cluster.cluster.replicas.buffered_rows import read_buffer
from iotdb_cluster.cluster.replicas.cluster_clock import SKEW_MS_MAX, ClusterClock, median_time
from iotdb_cluster.cluster.replicas.comparison import (
    ReplicaComparison,
    describe_shard,
)
from iotdb_cluster.cluster.replicas.confirmed_reads import ConfirmedReads, ReplicasDiffer, confirm_databases
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.copy_failures import CopyFailures
from iotdb_cluster.cluster.replicas.copy_sources import (
    SuspectSource,
    file_damage,
    is_damaged_input,
    mark_unreadable,
    proven_damage,
    read_source,
    verify_source,
)
from iotdb_cluster.cluster.replicas.copy_space import CopySpace, SpaceClaim
from iotdb_cluster.cluster.replicas.damage import NO_COPY_REMEDY
from iotdb_cluster.cluster.replicas.data_replica import DataMachine
from iotdb_cluster.cluster.replicas.file_format import set_file_format
from iotdb_cluster.cluster.replicas.forced_recovery import ForcedRecovery
from iotdb_cluster.cluster.replicas.gossip import Gossip, LowWaterMarks, Vitals
from iotdb_cluster.cluster.replicas.health import Health
from iotdb_cluster.cluster.replicas.leadership import Leadership
from iotdb_cluster.cluster.replicas.lifecycle import Replicas, promise_ms
from iotdb_cluster.cluster.replicas.links import PeerLinks
from iotdb_cluster.cluster.replicas.meta_access import SETTLE_MS, MetaAccess
from iotdb_cluster.cluster.replicas.meta_replica import MetaMachine
from iotdb_cluster.cluster.replicas.point_counts import caught_up_replica
from iotdb_cluster.cluster.replicas.sickness import SLOW_MARGIN_MS, Cause, Symptom
from iotdb_cluster.cluster.replicas.snapshots import SnapshotProgress, SnapshotReceiver, SnapshotSender
from iotdb_cluster.cluster.replicas.staging import run_syncs
from iotdb_cluster.cluster.replicas.step_down import StepDown

__all__ = [
    "DISK_FULL_ADVICE",
    "NO_COPY_REMEDY",
    "SETTLE_MS",
    "SKEW_MS_MAX",
    "SLOW_MARGIN_MS",
    "AdmissionControl",
    "Bandwidth",
    "Cause",
    "ClusterClock",
    "ConfirmedReads",
    "CopyFailures",
    "CopySpace",
    "DataMachine",
    "DiskSpace",
    "ForcedRecovery",
    "Gossip",
    "Health",
    "Leadership",
    "LowWaterMarks",
    "MetaAccess",
    "MetaMachine",
    "NodeContext",
    "PeerLinks",
    "ReplicaComparison",
    "Replicas",
    "ReplicasDiffer",
    "SnapshotProgress",
    "SnapshotReceiver",
    "SnapshotSender",
    "SpaceClaim",
    "StepDown",
    "SuspectSource",
    "Symptom",
    "Vitals",
    "barrier_at_leader",
    "caught_up_replica",
    "confirm_databases",
    "describe_shard",
    "file_damage",
    "has_applied",
    "is_damaged_input",
    "leader_replica",
    "local_replica",
    "mark_unreadable",
    "median_time",
    "promise_ms",
    "proven_damage",
    "read_buffer",
    "read_pinned",
    "read_source",
    "run_syncs",
    "set_file_format",
    "verify_source",
    "wait_until_applied",
    "wait_until_current",
]
