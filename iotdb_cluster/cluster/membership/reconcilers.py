"""Background reconcilers: bootstrap and registration, slot decisions for groups, deletes and drops.

Each step compares the actual with the desired state and proposes what is missing. The proposals are idempotent, so the
next leader simply continues after any crash. Steps run concurrently, but no step runs twice at a time. They start when
something has changed, and every `ROUND_MS` while work is left.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import filterfalse
from typing import Any, Protocol

from iotdb_cluster.cluster.membership.registration import Registration
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Moved
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.deletes import DeleteAction, DeleteProgress, due_actions
from iotdb_cluster.data.entries import DeleteInShard, DropDatabaseEntry, EntryHeader, encode
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.link_tracking import ForgetLinkTrackers, TrackerKey
from iotdb_cluster.data.moves import DiscardImport, DropSlots, Fence, OwnSlots, runs_of, slots_in
from iotdb_cluster.meta import DatabaseRecord, MetaState, commands
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.runtime.tasks import completes_within

logger = logging.getLogger(__name__)


type _Key = tuple[str, int]

PAUSE_MS = 2  # delay after a change, which limits constant changes to a few hundred rounds per second
ROUND_MS = 100  # interval between rounds while work is left
IDLE_ROUND_MS = 1_000
STEP_TIMEOUT_MS = 5_000
ACTIONS_MAX = 64  # proposals for open deletes that a group's leader has in flight at once


def pending_slot_decisions(
    state: MetaState, index: int, data: DataGroup
) -> list[OwnSlots | Fence | DropSlots | DiscardImport]:
    """Return, in order, the idempotent entries that bring a data group's slots in line with the meta state.

    `index` is the last meta entry applied to `state`; a move with a higher id is unknown to `state`, not over. One OWN
    entry takes over all slots of a move, together with the state imported for that move.
    """
    changed, table = state.members_changed, state.table
    arrivals: list[OwnSlots | DiscardImport] = []
    arriving: dict[int, int] = {}  # slot -> the epoch under which a move brings it
    decided = _decided_moves(state, data)
    for move, imported in sorted(data.imports().items()):
        if move in decided:
            arrivals.append(OwnSlots(imported.slots, changed, move))
            arriving.update(slots_in(imported.slots))
        elif state.move(move) is None and index >= move:
            arrivals.append(DiscardImport(move))
    drops: list[DropSlots] = []
    for move in data.outgoing_moves():
        departed = []
        for slot, epoch in slots_in(data.fenced(move)).items():
            owner, newest = table.owner(slot)
            # Either another group owns the slot, or it has left and a later move already brings it back.
            if (owner != data.number and newest >= epoch) or arriving.get(slot, 0) > epoch:
                departed.append((slot, epoch))
        if departed:
            drops.append(DropSlots(runs_of(departed), changed))
    # Every step of any move runs this on the event loop of each leader, so only the differences are examined.
    logged, decided_epochs = data.slots(), table.epochs_of(data.number)
    if logged == decided_epochs:
        return [*drops, *arrivals]
    assigned = [
        (slot, epoch) for slot, epoch in decided_epochs.items() if logged.get(slot, 0) < epoch != arriving.get(slot)
    ]
    fences = _lost_fences(state, index, data, logged.keys() - decided_epochs.keys())
    return [*fences, *drops, *arrivals, *([OwnSlots(runs_of(assigned), changed)] if assigned else [])]


def _lost_fences(state: MetaState, index: int, data: DataGroup, moved: set[int]) -> list[Fence]:
    """Recreate the fence entries that a forced recovery lost, for the slots that have `moved` to another group.

    The fence carries an unused move id. Once it is applied, the slots are dropped like any others.
    """
    departed, table = [], state.table
    for slot in moved:
        newest = table.owner(slot)[1]
        if not data.is_fenced(slot) and newest > data.slot_epoch(slot):
            departed.append((slot, newest))
    move_id = index
    while move_id in data.outgoing_moves() or state.move(move_id) is not None:
        move_id -= 1
    return [Fence(move_id, runs_of(departed), state.members_changed)] if departed else []


def _decided_moves(state: MetaState, data: DataGroup) -> set[int]:
    """Return the moves that meta has decided in favour of this group, but whose slots it has not taken over yet.

    Meta's table may be further ahead: a slot that arrived under epoch e, began another move and stayed, is owned under
    e + 2. Any other later epoch means a later move to this group, which is then ready here too.
    """
    ready = [
        (move, slots_in(imported.slots)) for move, imported in data.imports().items() if imported.ready is not None
    ]
    newest: dict[int, int] = {}
    for _, slots in ready:
        for slot, epoch in slots.items():
            if epoch <= state.table.owner(slot)[1]:
                newest[slot] = max(newest.get(slot, 0), epoch)

    def is_owned(slot: int, epoch: int) -> bool:
        is_owner = state.table.owner(slot)[0] == data.number
        return is_owner and newest.get(slot) == epoch and data.logged_epoch(slot) < epoch

    return {move for move, slots in ready if all(is_owned(slot, epoch) for slot, epoch in slots.items())}


class TableDriver(Protocol):
    """Runs the queued statements of one table, at the leader of its schema slot."""

    async def advance(self, group: RaftGroup) -> bool:
        """Propose the entries that are due, and return whether work remains."""


class Reconcilers:
    """Runs a node's reconciliation steps: registration, slot decisions, deletes, drops and table statements.

    `create_driver(database_id)` creates the driver of a table's statements.
    """

    def __init__(
        self, node: NodeContext, registration: Registration, create_driver: Callable[[int], TableDriver]
    ) -> None:
        self._node = node
        self._registration = registration
        self._create_driver = create_driver
        self._changed = asyncio.Event()
        self._progress: dict[int, tuple[int, DeleteProgress]] = {}
        self._statements: dict[int, TableDriver] = {}  # by database id
        self._linked: tuple[int, set[TrackerKey]] = (-1, set())  # the linked tables, as of a value of `decided`
        self._running: dict[_Key, asyncio.Task[bool]] = {}
        self._due_again: set[_Key] = set()  # running steps that became due once more
        self._unfinished: set[_Key] = set()  # steps that ended with work left

    def wake(self) -> None:
        """Signal a change of state that a reconciliation step may have to act on."""
        self._changed.set()

    async def run(self) -> None:
        """Run the due steps until cancelled. A step that fails is repeated."""
        try:
            while True:
                self._changed.clear()
                self._launch()
                if not (await completes_within(self._changed.wait(), ROUND_MS) or self._running or self._unfinished):
                    await self._node.driver.idle.pause(IDLE_ROUND_MS, self._changed)
                if self._changed.is_set():
                    await asyncio.sleep(PAUSE_MS / 1000)
        finally:
            tasks = list(self._running.values())
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)

    def _launch(self) -> None:
        """Start the due steps that are not running yet."""
        due = self._due_steps()
        self._unfinished.intersection_update(key for key, _ in due)
        for key, step in due:
            if key in self._running:
                self._due_again.add(key)
                continue
            if self._node.tasks.pause_ms(_task_name(key)):
                self._unfinished.add(key)
                continue
            task = self._node.tasks.start(_has_work_left(step), _task_name(key))
            self._running[key] = task
            task.add_done_callback(partial(self._on_step_done, key))

    def _due_steps(self) -> list[tuple[_Key, Callable[[], Coroutine[Any, Any, bool]]]]:
        """Return the due steps, one per concern and group, so that a group without a quorum cannot block others."""
        steps: list[tuple[_Key, Callable[[], Coroutine[Any, Any, bool]]]] = [
            (("member", 0), self._bootstrap_or_register)
        ]
        if self._node.meta.state.bootstrapped:
            if self._node.meta.leads:
                state = self._node.meta.state
                databases = [*state.databases(dropping=True, hidden=True), *state.registry.all_set_aside()]
                dropping = [database for database in databases if database.dropping]
                steps += [(("drop", database.id), partial(self._drop, database)) for database in dropping]
            earlier = self._statements
            self._statements = {}
            for group in [group for group in self._node.driver.groups.values() if group.id and group.leads_applied]:
                if self._node.machines[group.id].slots_synced != self._slot_version(group):
                    steps.append((("slots", group.id), partial(self._reconcile_slots, group)))
                steps.append((("deletes", group.id), partial(self._drive_deletes, group)))
                if unlinked := self._unlinked_trackers(group):
                    steps.append((("links", group.id), partial(self._forget_trackers, group, unlinked)))
                data = self._node.machines[group.id].data
                for table in filterfalse(data.is_set_aside, data.tables_with_statements()):
                    self._statements[table] = earlier.get(table) or self._create_driver(table)
                    steps.append((("statements", table), partial(self._statements[table].advance, group)))
        return steps

    def _on_step_done(self, key: _Key, task: asyncio.Task[bool]) -> None:
        del self._running[key]
        self._unfinished.discard(key)
        if task.cancelled():
            return
        if task.exception() is not None or task.result():
            self._unfinished.add(key)
        if key in self._due_again:
            self._due_again.discard(key)
            if key not in self._unfinished:  # something changed while the step was running
                self._changed.set()

    def _deadline(self) -> Deadline:
        return self._node.deadline(STEP_TIMEOUT_MS)

    async def _bootstrap_or_register(self) -> bool:
        if not self._node.meta.state.bootstrapped:
            if self._node.meta.leads:
                await self._registration.bootstrap()
            return True
        await self._registration.identify_cluster()
        await self._registration.register()
        return False

    # --- databases being dropped --------------------------------------------------------------------------------------

    async def _drop(self, database: DatabaseRecord) -> bool:
        """Drop a database: first at its schema slot, then in every other data group, and last in the meta group."""
        owner, _ = self._node.meta.state.owner_of_slot(self._node.meta.state.slot_map.schema_slot_of(database.path))
        await self._drop_in(owner.id, database)
        done = {owner.id}
        # Groups may be created meanwhile, hence the loop.
        while others := [group.id for group in self._node.meta.state.groups if group.id not in done]:
            done.update(others)
            await asyncio.gather(*(self._drop_in(group_id, database) for group_id in others))
        await self._node.meta.propose(commands.FinishDrop(database.id), self._deadline())
        return False

    async def _drop_in(self, group: int, database: DatabaseRecord) -> None:
        header = EntryHeader(NO_REQUEST, database.id)
        payload = encode(header, DropDatabaseEntry(database.changed))
        await self._node.proposals.propose_when_ready(lambda: group, payload, self._deadline())

    # --- groups that this node leads ----------------------------------------------------------------------------------

    def _slot_version(self, group: RaftGroup) -> tuple[int, int, tuple[int, ...]]:
        """Return the value that `DataMachine.slots_synced` has once the group has logged all slot decisions of meta."""
        imports = tuple(self._node.machines[group.id].data.imports())
        return group.raw.term, self._node.meta.state.members_changed, imports

    async def _reconcile_slots(self, group: RaftGroup) -> bool:
        """Propose the slot decisions of meta that the group has not logged yet. Return whether work remains."""
        machine, state, index = self._node.machines[group.id], self._node.meta.state, self._node.meta.index
        version = self._slot_version(group)
        due = pending_slot_decisions(state, index, machine.data)
        for body in due:
            await self._node.proposals.propose_when_ready(
                lambda: group.id, encode(EntryHeader(NO_REQUEST), body), self._deadline()
            )
        if any(isinstance(body, Fence) for body in due):  # the next round drops the slots that are fenced now
            return True
        machine.slots_synced = version
        return False

    def _unlinked_trackers(self, group: RaftGroup) -> list[TrackerKey]:
        """Return the trackers whose link or table is gone for good. Those newer than this node's meta state stay."""
        meta, trackers = self._node.meta, self._node.machines[group.id].data.links.trackers
        state = meta.state
        if trackers and self._linked[0] != state.decided:
            keys = {(link.id, table.id) for link in state.links.all() for table in linked_tables(state.tables, link)}
            if state.features.exact_undo:  # no comparison after an undo would find their unsent deletes
                keys |= {(link.id, table_id) for link in state.links.all() for table_id in state.tables.revivable_ids}
            self._linked = state.decided, keys
        return [key for key, item in trackers.items() if key not in self._linked[1] and item.meta_index <= meta.index]

    async def _forget_trackers(self, group: RaftGroup, keys: list[TrackerKey]) -> bool:
        payload = encode(EntryHeader(NO_REQUEST), ForgetLinkTrackers(tuple(keys)))
        await self._node.proposals.propose_when_ready(lambda: group.id, payload, self._deadline())
        return False

    async def _drive_deletes(self, group: RaftGroup) -> bool:
        machine = self._node.machines[group.id]
        term, progress = self._progress.get(group.id, (0, DeleteProgress()))
        if term != group.raw.term:
            progress = DeleteProgress()
            self._progress[group.id] = (group.raw.term, progress)
        while True:
            actions = []
            for action in due_actions(machine.data, progress):
                actions.append(action)
                if len(actions) == ACTIONS_MAX:
                    break
            if not actions or not group.leads:
                machine.wake_delete_waiters()
                return False
            for action in actions:
                progress.started(action)
            done = await asyncio.gather(*(self._propose_delete_action(group, action, progress) for action in actions))
            machine.wake_delete_waiters()
            if not all(done):
                return True

    async def _propose_delete_action(self, group: RaftGroup, action: DeleteAction, progress: DeleteProgress) -> bool:
        group_id, header = group.id, action.header
        if isinstance(action.body, DeleteInShard):
            owner, epoch = self._node.meta.state.owner_of_slot(header.slot)
            group_id, header = owner.id, header._replace(slot_epoch=epoch)
        try:
            await self._node.proposals.propose_when_ready(
                lambda: group_id, encode(header, action.body), self._deadline()
            )
        except CallerError as error:
            progress.postponed(action)
            logger.log(
                logging.DEBUG if isinstance(error, Moved) else logging.INFO,
                "delete %d of database %d is delayed: %s",
                action.body.number,
                header.database_id,
                error.message,
            )
            return False
        progress.finished(action)
        return True


async def _has_work_left(step: Callable[[], Coroutine[Any, Any, bool]]) -> bool:
    """Run a step, and return whether it must run again."""
    try:
        return await step()
    except CallerError as error:
        logger.debug("a step will be retried: %s", error)
        return True


def _task_name(key: _Key) -> str:
    return f"reconciliation ({key[0]} {key[1]})"
