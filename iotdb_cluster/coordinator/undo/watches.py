"""Asks the data groups in which shards a statement has written cells. For a load, this takes the place of a ledger."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.coordinator.undo.sources import list_steps
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.entries import EntryHeader
from iotdb_cluster.data.undo_entries import (
    ListWatches,
    RetractNotes,
    StepKind,
    UndoableStep,
    UndoListing,
    WatchedShard,
)
from iotdb_cluster.runtime.tasks import gather_all

type _Slots = tuple[tuple[int, int], ...]  # with their epochs


async def _propose_at_owners[T](
    progress: Progress, database: DatabaseRef, slots: Iterable[int], body: Callable[[_Slots], EntryBody[T]]
) -> list[T]:
    """Propose an entry in each group that owns some of these slots, and return the outcomes."""
    services, distinct = progress.services, sorted(set(slots))

    async def propose(deadline: Deadline) -> list[T]:
        by_group: dict[int, list[tuple[int, int]]] = {}
        for slot, epoch, group in map(services.catalog.location_of, distinct):
            by_group.setdefault(group, []).append((slot, epoch))
        header = EntryHeader(NO_REQUEST, database.id)
        return await gather_all(
            services.node.proposals.propose_body(group, header, body(tuple(owned)), deadline)
            for group, owned in by_group.items()
        )

    return await progress.patiently(propose)


async def list_watches(progress: Progress, database: DatabaseRef, undo: int, ledger: UndoListing) -> list[WatchedShard]:
    """Return the shards of a database in which a statement has written cells, given its steps in the schema slot."""
    node = progress.services.node
    kinds = {step.kind for step in ledger.steps} - {StepKind.CHANGE_ATTRIBUTES}
    if not node.meta.state.features.exact_undo or (kinds and StepKind.CHANGE_CELLS not in kinds):
        return []
    if not kinds:
        await node.meta.settle(node.write_deadline())  # a leader that knows of the undo refuses the rest of a load
        ledger = await list_steps(progress, database, 0)
    by_group = await _propose_at_owners(progress, database, ledger.slots.values(), partial(ListWatches, undo))
    return list(chain.from_iterable(by_group))


def with_load_steps(ledger: UndoListing, shards: Sequence[WatchedShard]) -> UndoListing:
    """Add the inserts of a load to the steps of its schema slot. Those of each shard are in their order."""
    if any(step.kind is StepKind.CHANGE_CELLS for step in ledger.steps):  # an UPDATE, whose steps are all listed
        return ledger
    steps = [UndoableStep(StepKind.CHANGE_CELLS, *step, (shard.key,)) for shard in shards for step in shard.steps]
    slots = ledger.slots | {shard.key: shard.slot for shard in shards}
    generations = ledger.generations | {shard.key: shard.generation for shard in shards if shard.generation}
    return UndoListing([*ledger.steps, *steps], slots, generations, ledger.later_records)


async def retract_notes(progress: Progress, database: DatabaseRef, undo: int, shards: Sequence[WatchedShard]) -> None:
    """Make the undo of earlier statements disregard the writes of one that has been reverted."""
    slots = [shard.slot for shard in shards if shard.has_own_notes]
    await _propose_at_owners(progress, database, slots, partial(RetractNotes, undo))
