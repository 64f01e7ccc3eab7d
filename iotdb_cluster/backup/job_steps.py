"""The steps that the jobs of an operator and those of the schedule have in common."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from iotdb_cluster.backup.capture import BARRIER_MS
from iotdb_cluster.backup.jobs import SilentRepository
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.stores import RetryPolicy, parse_location
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.outside_calls import NoResponse

BRIEF_RETRIES = RetryPolicy(5)  # outside of a job, an outage can neither be shown nor be cancelled


async def open_repository(
    node: NodeContext, location: str, retries: RetryPolicy, *, is_salvage: bool = False
) -> Repository:
    """Open a repository as this node sees it. Raises CallerError."""
    construct = partial(Repository, is_salvage=is_salvage)
    return await reporting_faults(blocking(node.world, construct, node.world, parse_location(location), retries))


async def open_destination(node: NodeContext, location: str, retries: RetryPolicy, *, may_replace: bool) -> Repository:
    """Open a repository, or create it if this cluster has had none there or `may_replace` it. Raises CallerError."""
    location = parse_location(location)
    await node.meta.barrier(node.deadline(BARRIER_MS))  # another node may have just backed up there
    state = node.meta.state
    is_known = any(old.location == location for old in state.backups.completed) or (
        state.backup_schedule is not None and state.backup_schedule.repository == location
    )
    construct = partial(Repository, create=True, is_expected=is_known and not may_replace)
    return await reporting_faults(blocking(node.world, construct, node.world, location, retries))


def lock_holder(node: NodeContext) -> int:
    """Return a number that identifies this node among those of all clusters."""
    record = node.meta.state.node(node.id)
    return record.incarnation if record and record.registered else node.world.random.getrandbits(64)


def snapshots_in_use(state: MetaState) -> list[str]:
    """Return the snapshots that the cluster's incomplete restores need in order to resume."""
    full = [] if state.restore_attempt is None else [state.restore_attempt.backup]
    return full + [restore.subject.snapshot for restore in state.partial_restores.pending]


async def reporting_faults[T](work: Awaitable[T]) -> T:
    """Await `work`, and convert a failure of the backup's storage to an error for the operator."""
    try:
        return await work
    except NoResponse as error:
        raise SilentRepository(Status.QUERY_PROCESS_ERROR, str(error)) from None
    except (SystemFault, OSError) as error:
        raise CallerError(Status.QUERY_PROCESS_ERROR, str(error)) from None
