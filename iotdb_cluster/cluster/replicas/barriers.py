"""Looks up this node's replicas, and waits until they may be read at a given consistency level."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from iotdb_cluster.cluster.multiraft import RaftDriver, RaftGroup
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import ConfirmedIndex
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.data.digests import PinnedState
from iotdb_cluster.runtime.world import Pool, Workers

BARRIER_MS_MAX = 5_000  # after this long another member may be leader, so the caller should retry


def local_replica(driver: RaftDriver, group_id: int) -> RaftGroup:
    """Return this node's replica of a group. Raises CallerError (702) if there is none."""
    group = driver.groups.get(group_id)
    if group is None:
        raise CallerError(Status.NO_LEADER, f"this node has no replica of group {group_id}")
    return group


def leader_replica(driver: RaftDriver, group_id: int) -> RaftGroup:
    """Return this node's replica of a group if it is the leader. Raises NotLeader, or 702 without a replica."""
    group = local_replica(driver, group_id)
    if not group.leads:
        raise group.not_leader()
    return group


async def wait_until_applied(driver: RaftDriver, group: RaftGroup, index: int, deadline: Deadline) -> None:
    """Wait until this node's replica has applied a log index. Raises CallerError (701) at the deadline."""
    try:
        async with deadline.timeout():
            await driver.wait_applied(group, index)
    except TimeoutError:
        raise CallerError(
            Status.TIME_OUT, f"timed out before this replica of group {group.id} had applied index {index}"
        ) from None


async def read_pinned[T](workers: Workers, pinned: PinnedState, read: Callable[[], T]) -> T:
    """Run `read` on a worker and return its result. Release the pinned data afterwards."""
    try:
        return await workers.run(read, pool=Pool.LONG)
    finally:
        pinned.close()


def has_applied(group: RaftGroup | None, confirmed: ConfirmedIndex | None) -> bool:
    """Return whether a replica has applied a statement's read index, so that it can serve the statement."""
    if group is None or confirmed is None:
        return False
    return not group.closed and group.generation == confirmed.generation and group.applied >= confirmed.index


async def wait_until_current(driver: RaftDriver, group_ids: Iterable[int], deadline: Deadline) -> None:
    """Wait until this node's replicas of the groups have applied every write acknowledged before the call.

    All groups share one round of messages. Raises NotLeader or 702 if this node has no such replica, and 705 at the
    deadline.
    """
    groups = [local_replica(driver, group_id) for group_id in group_ids]
    try:
        async with deadline.timeout():
            await driver.read_barriers(groups)
    except TimeoutError:
        raise CallerError(
            Status.CONSISTENCY_FAILURE, f"no majority of groups {sorted(group_ids)} responded in time: try again"
        ) from None


async def barrier_at_leader(
    driver: RaftDriver,
    group_id: int,
    consistency: str,
    deadline: Deadline,
    lag_max: int | None = None,
    confirmed: ConfirmedIndex | None = None,
) -> RaftGroup:
    """Return this node's replica once it may be read at a consistency level.

    At `strong`, the replica must have applied `confirmed`, or else be the leader and have applied everything
    acknowledged before the call. At `weak` there is no condition. At `mid`, at most `lag_max` entries may be committed
    but not applied. Raises NotLeader, or 705 if no majority confirms the leader in time or the replica lags too much.
    """
    group = local_replica(driver, group_id)
    if consistency == "mid" and lag_max is not None and group.raw.commit - group.applied > lag_max:
        lag = group.raw.commit - group.applied
        raise CallerError(
            Status.CONSISTENCY_FAILURE,
            f"this replica of group {group_id} is {lag} entries behind, max_read_log_lag allows {lag_max}: try again",
        )
    if consistency != "strong" or has_applied(group, confirmed):
        return group
    try:
        async with deadline.within(BARRIER_MS_MAX).timeout():
            await driver.read_barrier(group, leader_only=True)
    except TimeoutError:
        raise CallerError(
            Status.CONSISTENCY_FAILURE, f"no majority of group {group_id} has confirmed its leader in time: try again"
        ) from None
    return group
