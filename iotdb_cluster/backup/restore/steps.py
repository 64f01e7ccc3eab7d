"""Divides the time partitions whose rows a restore inserts into steps, each of which is verified as a whole."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from iotdb_cluster.backup.archive import ArchivedShard
from iotdb_cluster.backup.restore.reasons import InsertReason
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB

STEP_BYTES, STEP_SHARDS = MIB, 128  # a step takes further partitions until it reaches either


@dataclass(slots=True)
class InsertStep:
    """The shards of a backup that belong to the cluster's partitions `low` to `high`. Without any, it has no reason."""

    low: int
    high: int = INT64_MAX
    reason: InsertReason | None = None
    shards: list[ArchivedShard] = field(default_factory=list)
    bytes: int = 0


def plan_steps(
    partitions: Mapping[int, Sequence[ArchivedShard]], reasons: Mapping[int, InsertReason]
) -> list[InsertStep]:
    """Return steps that cover the whole time axis, except the installed partitions: those that have no reason."""
    steps = [InsertStep(INT64_MIN)]
    for partition in sorted(partitions):
        last = steps[-1]
        reason = reasons.get(partition)
        is_full = last.bytes >= STEP_BYTES or len(last.shards) >= STEP_SHARDS
        if reason is None or is_full or last.reason not in (None, reason):
            last.high = partition - 1
            steps.append(InsertStep(partition + 1 if reason is None else partition))
        if reason is not None:
            steps[-1].reason = reason
            steps[-1].shards += partitions[partition]
            steps[-1].bytes += sum(shard.size() for shard in partitions[partition])
    return [step for step in steps if step.low <= step.high]
