"""Serves writes at a group's leader: proposals, looking up series, waiting for deletes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Any

from iotdb_cluster.cluster.multiraft import ApplyOutcome, RaftGroup
from iotdb_cluster.cluster.replicas import (
    AdmissionControl,
    DataMachine,
    NodeContext,
    barrier_at_leader,
    leader_replica,
    wait_until_applied,
)
from iotdb_cluster.cluster.transport import GROUP_PREFIX, BlocksByShard, Deadline, Outcomes, failure_of, messages
from iotdb_cluster.cluster.transport.messages import RemoteFailure
from iotdb_cluster.common.errors import CallerError, NotLeader, OutcomeUnknown, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.packing import unpack
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.entries import (
    INSERTS,
    USE_DIRECTORY,
    EntryHeader,
    ListPartition,
    decode_body,
    decode_header,
    has_points,
    shard_headers,
)
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.outcomes import NotReady, Retiring
from iotdb_cluster.data.schema_outcomes import SetLookup
from iotdb_cluster.runtime.group_commit import GroupCommit, Round
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.storage import ShardReader

type _Proposer = Callable[[int, Sequence[bytes], Deadline], Awaitable[Outcomes]]
RETIRED_POLL_MS = 200  # interval of the check that the schema slot is still here, while waiting for a delete
RETIRING_POLL_MS = 10  # interval of the check whether a delete of series has ended
CATCH_UP_MS_MAX = 1_000  # a deposed leader may never apply the end of its log
GATHER_ROUNDS = 4  # the next insert arrives only after passing through the client and its coordinator's round
ROUND_BYTES_MAX = MIB  # limit for the inserts that wait for a common round; a larger call does not wait


def _expire(group: RaftGroup, futures: Sequence[asyncio.Future[ApplyOutcome]]) -> None:
    """Complete the proposals that are still pending with `OutcomeUnknown`, because their deadline has passed."""
    unknown = OutcomeUnknown(f"timed out waiting for a commit in group {group.id}; the write may still commit")
    for future in futures:
        if not future.done():
            future.set_result(ApplyOutcome(error=unknown))


def _release(waiters: list[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


async def serve_entry(propose: _Proposer, body: memoryview, deadline: Deadline) -> Any:
    """Serve a call with a group and one log entry. Return the entry's result once it is applied."""
    (group_id,) = GROUP_PREFIX.unpack_from(body)
    ((value, error),) = await propose(group_id, [bytes(body[GROUP_PREFIX.size :])], deadline)
    if error is not None:
        raise error
    return value


async def serve_entries(
    propose: _Proposer, body: memoryview, deadline: Deadline
) -> list[tuple[Any, RemoteFailure | None]]:
    """Serve a call with a group and several entries, which are appended together. Return (result, failure) for each."""
    (group_id,) = GROUP_PREFIX.unpack_from(body)
    _, entries = unpack(body[GROUP_PREFIX.size :])
    outcomes = await propose(group_id, [bytes(entry) for entry in entries], deadline)
    return [(value, None if error is None else failure_of(error)) for value, error in outcomes]


class WriteServing:
    """Serves proposals, series lookups and waits for deletes on the leader of a group."""

    def __init__(self, node: NodeContext, admission: AdmissionControl) -> None:
        self._node = node
        self._admission = admission
        self._loop = asyncio.get_running_loop()
        self._holding = asyncio.Lock()
        self._held_group: RaftGroup | None = None
        self._released = asyncio.Event()
        self._rounds = GroupCommit(
            node.world.clock.monotonic_ms, _release, ROUND_BYTES_MAX, lambda: GATHER_ROUNDS, merges=False
        )
        node.proposals.propose_locally = self.propose_locally
        node.calls.serve(messages.PROPOSE, self.propose)
        node.calls.serve(messages.PROPOSE_TOGETHER, partial(serve_entries, self._propose_entries))
        node.calls.serve(messages.LOOK_UP_SETS, self.look_up_sets)
        node.calls.serve(messages.AWAIT_DELETE, self.wait_retired)

    @asynccontextmanager
    async def hold_proposals(self, group: RaftGroup) -> AsyncIterator[None]:
        """Make the group's proposals wait during the block. Those that wait are appended before the next such block."""
        async with self._holding:
            self._held_group = group
            self._released = asyncio.Event()
            try:
                yield
            finally:
                self._held_group = None
                self._released.set()

    async def catch_up(self, group: RaftGroup, deadline: Deadline) -> None:
        """Wait until the whole log is applied, including the entries of earlier leaders and of abandoned calls."""
        try:
            await wait_until_applied(self._node.driver, group, group.raw.last_index, deadline.within(CATCH_UP_MS_MAX))
        except CallerError as error:
            raise NotReady(error.message) if group.leads else group.not_leader() from None

    async def propose(self, body: memoryview, deadline: Deadline) -> Any:
        """Propose one log entry, and return its result once it is applied."""
        return await serve_entry(self._propose_entries, body, deadline)

    async def _propose_entries(self, group_id: int, payloads: Sequence[bytes], deadline: Deadline) -> Outcomes:
        """Propose entries and return (result, error) for each. If this raises NotLeader, none was proposed."""
        if group_id and all(map(has_points, payloads)):
            accepted = await self.propose_locally(group_id, payloads, [None] * len(payloads), deadline)
            if accepted is not None:
                return accepted
        group = leader_replica(self._node.driver, group_id)
        await self.slow_down(group, payloads, deadline)
        refusals = [await self.check_entry(group, payload, deadline) for payload in payloads]
        admitted = [payload for payload, refusal in zip(payloads, refusals, strict=True) if refusal is None]
        while self._held_group is group:
            await self._released.wait()
        futures = self._node.driver.propose(group, admitted) if admitted else []
        outcomes = iter(await self.wait_applied(group, futures, deadline))
        return [(None, refusal) if refusal is not None else next(outcomes) for refusal in refusals]

    async def wait_applied(
        self, group: RaftGroup, futures: Sequence[asyncio.Future[ApplyOutcome]], deadline: Deadline
    ) -> Outcomes:
        """Wait until the proposals are applied or the deadline passes, and return (result, error) for each."""
        timer = self._loop.call_later(max(0.0, deadline.left_ms) / 1000, _expire, group, futures)
        outcomes: Outcomes = []
        try:
            for future in futures:
                try:
                    outcome = await future
                    outcomes.append((outcome.value, outcome.error))
                except CallerError as error:
                    outcomes.append((None, error))
            return outcomes
        finally:
            timer.cancel()
            for future in futures[len(outcomes) :]:
                future.cancel()

    async def propose_locally(
        self, group_id: int, payloads: Sequence[bytes], blocks: Sequence[BlocksByShard | None], deadline: Deadline
    ) -> Outcomes | None:
        """Propose inserts if this node leads the group and accepts all of them; otherwise return None.

        `blocks` has the source blocks of each payload that this node has just encoded. Inserts of all replicated groups
        wait for common rounds. They are checked afterwards, so that nothing can change between check and append.
        """
        group = self._node.driver.groups.get(group_id)
        if group is None or not group.leads:
            return None
        size = sum(map(len, payloads))
        joined: Round | None = None
        try:
            waits = size < ROUND_BYTES_MAX and group.raw.other_members
            if waits and (joined := self._rounds.start_alone()) is None:
                released: asyncio.Future[None] = self._loop.create_future()
                joined = self._rounds.enqueue(released, size)
                await (next_turn() if released.done() else released)  # in the same loop turn as the others
            futures = self._append_inserts(group, payloads, blocks)
            return None if futures is None else await self.wait_applied(group, futures, deadline)
        finally:
            if joined is not None:
                self._rounds.finish(joined)

    def _append_inserts(
        self, group: RaftGroup, payloads: Sequence[bytes], blocks: Sequence[BlocksByShard | None]
    ) -> list[asyncio.Future[ApplyOutcome]] | None:
        """Validate and append inserts, and return their futures.

        If any must wait or is refused, append nothing and return None; `_propose_entries` then determines why.
        """
        if not group.leads or self._held_group is group:
            return None
        machine = self._node.machines[group.id]
        if machine.write_delays_ms:
            return None
        try:
            for payload, by_shard in zip(payloads, blocks, strict=True):
                self._admission.check_insert(len(payload), group)
                machine.data.validate(payload, by_shard)
            return self._node.driver.propose(group, payloads)
        except CallerError:
            return None

    async def slow_down(self, group: RaftGroup, payloads: Sequence[bytes], deadline: Deadline) -> None:
        """Delay a call with points for slots that are written faster than their move can copy them."""
        slowed = self._node.machines[group.id].write_delays_ms if group.id else {}
        if slowed:
            heads = [(payload, *decode_header(payload)) for payload in payloads]
            shards = [
                shard
                for payload, kind, head in heads
                if kind in INSERTS or kind is EntryKind.CHANGE_ROWS
                for shard in shard_headers(kind, head, payload)
            ]
            delays = [slowed.get(shard.slot, 0.0) for shard in shards]
            await asyncio.sleep(min(max(delays, default=0.0), deadline.left_ms / 2) / 1000)

    async def check_entry(self, group: RaftGroup, payload: bytes, deadline: Deadline) -> CallerError | None:
        """Admit and validate an entry. Return the error that refuses it, or None if it may be proposed.

        Raises NotLeader if leadership was lost while the entry waited.
        """
        if not group.id:
            return None
        try:
            await self._admission.admit(payload, group, deadline)
            if not group.leads:
                raise group.not_leader()
            self._check_recovered(payload)
            await self._validate(group, self._node.machines[group.id], payload, deadline)
        except NotLeader:
            raise
        except CallerError as refusal:
            if not group.leads:  # the new leader may accept the entry
                raise group.not_leader() from None
            return refusal
        return None

    def pin_shard(self, group: RaftGroup, header: EntryHeader, pins: ExitStack) -> ShardReader | CallerError:
        """Return a reader of the shard that an entry addresses, or the refusal. Raises NotLeader or SystemFault."""
        if not group.leads:
            raise group.not_leader()
        shard = header.database_id, header.shard_key, header.slot, header.slot_epoch, header.schema_epoch
        try:
            return pins.enter_context(self._node.machines[group.id].data.reader(*shard))
        except CallerError as refusal:
            return refusal

    def _check_recovered(self, payload: bytes) -> None:
        """Raise NotReady for an entry that relies on a directory or first devices that may have been rolled back."""
        rolled_back, unreported = self._node.meta.state.cluster.rolled_back, self._node.has_unreported_loss
        if not rolled_back and not unreported:
            return
        kind, header = decode_header(payload)
        if kind in USE_DIRECTORY and (unreported or header.slot in rolled_back):
            body = decode_body(kind, payload)
            if not isinstance(body, ListPartition) or body.recovered is None:
                raise NotReady(
                    "the database's shards are being recovered after an accepted loss of data: try again when every "
                    "data group has a leader"
                )

    async def _validate(self, group: RaftGroup, machine: DataMachine, payload: bytes, deadline: Deadline) -> None:
        """Raise the error with which the group would refuse the entry.

        A leader that is new or cut off may lack acknowledged entries. So an error that those could change is raised
        only after a barrier.
        """
        try:
            machine.data.validate(payload)
        except CallerError as refusal:
            if type(refusal) is not CallerError or refusal.code == Status.STORAGE_GROUP_NOT_EXIST:
                raise
        else:
            return
        await barrier_at_leader(self._node.driver, group.id, "strong", deadline)
        machine.data.validate(payload)

    async def look_up_sets(self, request: messages.LookUpSets, deadline: Deadline) -> SetLookup:
        """Return the types of series, by measurement set."""
        group = leader_replica(self._node.driver, request.group)

        def look_up(data: DataGroup) -> SetLookup:
            return data.look_up_sets(request.database_id, request.slot, request.epoch, request.requests)

        def version() -> tuple[int, int]:
            data = self._node.machines[group.id].data
            return data.instance_id, data.applied

        wait_until = deadline if request.waits else deadline.within(0)
        lookup = await self._after_deletes(group.id, look_up, wait_until)
        if all(
            lookup.sets[index].aligned is not None and len(lookup.sets[index].types) == len(names)
            for (names, _), indexes in zip(request.requests, lookup.indexes, strict=True)
            for index in set(indexes)
        ):
            return lookup
        seen = version()  # before reporting a series as missing, rule out that this node lags
        await barrier_at_leader(self._node.driver, group.id, "strong", deadline)
        return lookup if version() == seen else await self._after_deletes(group.id, look_up, wait_until)

    async def _after_deletes[T](self, group: int, look_up: Callable[[DataGroup], T], deadline: Deadline) -> T:
        """Look series up, after waiting until none of them is being deleted."""
        while True:
            try:
                return look_up(self._node.machines[group].data)  # fetched each time, as a snapshot may replace it
            except Retiring:
                if deadline.left_ms <= RETIRING_POLL_MS:
                    raise
            await asyncio.sleep(RETIRING_POLL_MS / 1000)

    async def wait_retired(self, request: messages.AwaitDelete, deadline: Deadline) -> None:
        """Wait, on the leader of the database's schema slot, until a delete has been applied to all its shards."""
        group = leader_replica(self._node.driver, request.group)
        numbers = None if request.intent == messages.OPEN_DELETES else [request.intent]
        if numbers is None:
            await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        while not deadline.passed:
            machine = self._node.machines[group.id]
            state = None
            if not machine.data.is_dropped(request.database_id):  # `schema` raises if the slot has moved
                state = machine.data.schema(request.database_id, request.slot, request.epoch)
            if numbers is None:
                numbers = [] if state is None else [*state.statements, *state.intents]
            try:
                async with deadline.within(RETIRED_POLL_MS).timeout():
                    for number in numbers:
                        await machine.wait_until_retired(request.database_id, number)
                    return
            except TimeoutError:
                continue
        raise OutcomeUnknown("the delete is still in progress and will complete")
