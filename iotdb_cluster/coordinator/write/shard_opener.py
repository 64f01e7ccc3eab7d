"""Finds and opens the shards of an insert. A shard is first listed at the schema slot, then opened in its group."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Moved, StaleSchema, Status
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.shard_keys import key_bucket, key_partition, shard_key
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.write.parts import PartOutcomes, WritePart
from iotdb_cluster.coordinator.write.shard_layouts import ShardLayouts, split_by_bucket, unenrolled_devices
from iotdb_cluster.data.entries import EntryHeader, ListPartition, OpenShard, encode
from iotdb_cluster.data.schema_outcomes import (
    ShardListing,
)
from iotdb_cluster.data.state import retired_shard
from iotdb_cluster.dialects.write_outcomes import exceeds_limit
from iotdb_cluster.partition.buckets import UNDIVIDED, bucket_hashes
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.turns import paced

OPEN_SHARDS_MAX = 100_000  # size of the cache of open shards
SHARDS_PER_CALL_MAX = 100  # shards opened by one call; the leader checks and applies them without yielding
CONCURRENT_CALLS_MAX = 4  # per insert and data group, to leave log capacity for other clients
SPLIT_INLINE_NAMES, SPLIT_INLINE_BLOCKS = 15_000, 1_000  # larger parts are split on a worker thread
_UNDIVIDED_SLOT = -1  # replaces the slot of a shard that is the only one of its partition

type ShardRef = tuple[DatabaseRef, int]  # database and shard key
type LocatedParts = list[tuple[WritePart, SlotLocation]]
type _Outcomes = dict[ShardRef, Any]  # the response to each shard's entry, or its CallerError


class _OpenShard(NamedTuple):
    slot: int
    generation: int

    @classmethod
    def of(cls, listing: ShardListing) -> _OpenShard:
        return cls(_UNDIVIDED_SLOT if listing.slot is None else listing.slot, listing.generation or 0)


class ShardOpener:
    """Opens the shards that inserts need, and caches the open shards with their slots."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog) -> None:
        self._node = node
        self._catalog = catalog
        self._open = Cache[tuple[int, int], _OpenShard]("open_shards", entries_max=OPEN_SHARDS_MAX)
        self.layouts = ShardLayouts(node)

    def evict(self, database: DatabaseRef, key: int) -> None:
        self._open.pop((database.id, key))
        self.layouts.evict(database, key_partition(key))

    def clear(self) -> None:
        self._open.clear()
        self.layouts.clear()

    def device_location(self, database: DatabaseRef, device: str, partition: int) -> SlotLocation | None:
        """Return the slot location of a device's points in a time partition, or None if it is not cached."""
        layout = self.layouts.layout(database, partition)
        if layout is None:
            return None
        bucket = self.layouts.first_devices(database).bucket_of(bucket_hashes(database, [device])[0], layout)
        shard = self._open.get((database.id, shard_key(partition, bucket)))
        return None if shard is None else self._location(database, shard_key(partition, bucket), shard.slot)

    def _location(self, database: DatabaseRef, key: int, slot: int) -> SlotLocation:
        return self._catalog.location_of(slot) if key_bucket(key) else self._catalog.partition_location(database, key)

    async def locate(self, parts: Sequence[WritePart], deadline: Deadline) -> tuple[LocatedParts, PartOutcomes]:
        """Split per-partition parts by shard and open those shards. Return the located parts and the failed ones."""
        for part in parts:
            cached = self._open.get((part.database.id, part.partition))
            if cached is None or cached.slot != _UNDIVIDED_SLOT:
                break
            part.generation = cached.generation
        else:
            return [(part, self._catalog.partition_location(part.database, part.partition)) for part in parts], []
        listed: _Outcomes = {}
        parts, failed = await self._split(parts, listed, deadline)
        shards: _Outcomes = {_shard_ref(part): self._open.get((part.database.id, part.partition)) for part in parts}
        if closed := [shard for shard, cached in shards.items() if cached is None]:
            shards |= await self._open_all(closed, listed, deadline)
        located: LocatedParts = []
        for part in parts:
            if isinstance(outcome := shards[_shard_ref(part)], CallerError):
                failed.append((part, outcome))
            elif outcome.generation != part.generation:
                failed.append((part, retired_shard(part.partition)))
            else:
                located.append((part, self._location(part.database, part.partition, outcome.slot)))
        return located, failed

    async def open(self, part: WritePart, deadline: Deadline) -> None:
        """Add a part's shard to its database's directory, then open it. Both steps are idempotent."""
        outcome = (await self._open_all([_shard_ref(part)], {}, deadline))[_shard_ref(part)]
        if isinstance(outcome, CallerError):
            raise outcome
        if key_bucket(part.partition) and outcome.generation != part.generation:  # it may be in another group now
            raise retired_shard(part.partition)

    # --- splitting ----------------------------------------------------------------------------------------------------

    async def _split(
        self, parts: Sequence[WritePart], listed: _Outcomes, deadline: Deadline
    ) -> tuple[list[WritePart], PartOutcomes]:
        """Split parts by bucket, and return the resulting and the failed parts.

        Partitions whose layout or list of first devices is not cached are first listed at the schema slot, and added to
        `listed`.
        """
        done: list[WritePart] = []
        failed: PartOutcomes = []
        while True:
            waiting = []
            for part in parts:
                if (split := await self._split_cached(part)) is None:
                    waiting.append(part)
                else:
                    done += split
            if not waiting:
                return done, failed
            listed |= await self._list_all(await self._build_listings(waiting), deadline)
            failed += [(part, error) for part in waiting if isinstance(error := listed[_shard_ref(part)], CallerError)]
            parts = [part for part in waiting if not isinstance(listed[_shard_ref(part)], CallerError)]

    async def _split_cached(self, part: WritePart) -> list[WritePart] | None:
        layout, part.generation = self.layouts.listing(part.database, part.partition)
        if layout is None:
            return None
        if layout == UNDIVIDED:
            return [part]
        first_devices = self.layouts.first_devices(part.database)
        return await run_by_cost(
            self._node.world.workers, _split_cost([part]), split_by_bucket, part, layout, first_devices
        )

    async def _build_listings(self, parts: Sequence[WritePart]) -> dict[ShardRef, ListPartition]:
        """Return the entries that list the parts' partitions. A database's first entry also enrolls its new devices."""
        by_database: dict[DatabaseRef, list[WritePart]] = {}
        for part in parts:
            by_database.setdefault(part.database, []).append(part)
        listings: dict[ShardRef, ListPartition] = {}
        for database, database_parts in by_database.items():
            proposed, first = self.layouts.proposed_layout(database), database_parts[0].partition
            layout, hashes = self.layouts.layout(database, first) or proposed, list[int]()
            if layout != UNDIVIDED:
                cost, first_devices = _split_cost(database_parts), self.layouts.first_devices(database)
                hashes = await run_by_cost(
                    self._node.world.workers, cost, unenrolled_devices, database_parts, layout, first_devices
                )
            for partition in dict.fromkeys(part.partition for part in database_parts):
                slot = self._catalog.partition_location(database, partition).slot
                devices, exempt = (
                    tuple(hashes) if partition == first else (),
                    self.layouts.is_exempt(database, partition),
                )
                listings[database, partition] = ListPartition(slot, *proposed, devices, exempt=exempt)
        return listings

    # --- listing and opening ------------------------------------------------------------------------------------------

    async def _open_all(self, shards: Sequence[ShardRef], listed: _Outcomes, deadline: Deadline) -> _Outcomes:
        """Open shards, first listing those that are not in `listed`. Return the state or error of each shard."""
        unlisted = {shard: self._listing(*shard) for shard in shards if shard not in listed}
        listed = listed | await self._list_all(unlisted, deadline)
        outcomes = {shard: listed[shard] for shard in shards}

        def entry(shard: ShardRef) -> tuple[int, bytes]:
            database, key = shard
            location = self._location(database, key, _OpenShard.of(listed[shard]).slot)
            header = EntryHeader(NO_REQUEST, database.id, location.slot, location.epoch, 0, key)
            return location.group, encode(header, OpenShard.of(listed[shard]))

        async def propose_one(shard: ShardRef) -> Any:
            owner, opening = entry(shard)
            return await self._node.proposals.propose_when_ready(lambda: owner, opening, deadline)

        ready = [shard for shard in shards if not isinstance(listed[shard], CallerError)]
        for (database, key), outcome in (await self._propose_all(ready, entry, propose_one, deadline)).items():
            if isinstance(outcome, CallerError):
                outcomes[database, key] = outcome
            else:
                outcomes[database, key] = _OpenShard.of(listed[database, key])
                self._open.put((database.id, key), outcomes[database, key])
        return outcomes

    def _listing(self, database: DatabaseRef, key: int) -> ListPartition:
        if key_bucket(key):
            return ListPartition(self.layouts.proposed_slot(database, key))
        slot, layout = self._catalog.partition_location(database, key).slot, self.layouts.proposed_layout(database)
        return ListPartition(slot, *layout, exempt=self.layouts.is_exempt(database, key))

    async def _list_all(self, listings: Mapping[ShardRef, ListPartition], deadline: Deadline) -> _Outcomes:
        """List shards at their schema slots, and cache the layouts and lists of first devices in the responses."""

        def entry(shard: ShardRef) -> tuple[int, bytes]:
            (database, key), schema = shard, self._catalog.schema_location(shard[0])
            _, generation = self.layouts.listing(database, key_partition(key))
            header = EntryHeader(NO_REQUEST, database.id, schema.slot, schema.epoch, 0, key, generation)
            return schema.group, encode(header, listings[shard])

        async def propose_one(shard: ShardRef) -> Any:
            async def propose() -> Any:
                owner, listing = entry(shard)
                return await self._node.proposals.propose_when_ready(lambda: owner, listing, deadline)

            try:
                return await self._catalog.retry_on_move(propose, deadline)
            except Moved:  # callers would mistake this for a move of the shard's slot
                raise CallerError(Status.TIME_OUT, f"the schema of {shard[0].path} is being moved, try again") from None

        outcomes = await self._propose_all(list(listings), entry, propose_one, deadline)
        for (database, key), outcome in outcomes.items():
            if not isinstance(outcome, CallerError):
                listing = outcomes[database, key] = ListPartition.read_outcome(outcome)
                if not key_bucket(key):
                    self.layouts.record(database, key, listing)
        return outcomes

    async def _propose_all(
        self,
        shards: Sequence[ShardRef],
        entry: Callable[[ShardRef], tuple[int, bytes]],
        propose_one: Callable[[ShardRef], Awaitable[Any]],
        deadline: Deadline,
    ) -> _Outcomes:
        """Propose `entry(shard)` for each shard, batched by data group, and return the outcomes by shard.

        Refused entries are retried individually with `propose_one`.
        """
        outcomes: _Outcomes = {}

        async def propose_separately(shard: ShardRef) -> None:
            try:
                outcomes[shard] = await propose_one(shard)
            except CallerError as error:
                outcomes[shard] = error

        async def propose_together(owner: int, members: Sequence[tuple[ShardRef, bytes]]) -> None:
            entries = [ProposedEntry(lambda _, payload=payload: payload, divisible=True) for _, payload in members]  # type: ignore[misc]
            async with calls[owner]:
                responses = await self._node.proposals.propose_together(lambda: owner, entries, deadline)
                outcomes.update(zip([shard for shard, _ in members], responses, strict=True))
                refused = [shard for shard, _ in members if _may_retry(outcomes[shard])]
                if deadline.passed:  # thousands of attempts that can only fail would delay other requests
                    timeout = CallerError(Status.TIME_OUT, "timed out while opening time partitions: try again")
                    outcomes.update(dict.fromkeys(refused, timeout))
                else:
                    await asyncio.gather(*map(propose_separately, refused))

        if len(shards) == 1:
            await propose_separately(shards[0])
            return outcomes
        by_owner: dict[int, list[tuple[ShardRef, bytes]]] = {}
        async for shard in paced(shards, SHARDS_PER_CALL_MAX):
            owner, payload = entry(shard)
            by_owner.setdefault(owner, []).append((shard, payload))
        calls = {owner: asyncio.Semaphore(CONCURRENT_CALLS_MAX) for owner in by_owner}
        await asyncio.gather(
            *(
                propose_together(owner, members[first : first + SHARDS_PER_CALL_MAX])
                for owner, members in by_owner.items()
                for first in range(0, len(members), SHARDS_PER_CALL_MAX)
            )
        )
        return {shard: outcomes[shard] for shard in shards}


def _may_retry(outcome: Any) -> bool:
    return isinstance(outcome, CallerError) and not isinstance(outcome, StaleSchema) and not exceeds_limit(outcome)


def _shard_ref(part: WritePart) -> ShardRef:
    return part.database, part.partition


def _split_cost(parts: Sequence[WritePart]) -> float:
    names = [len(piece.block.devices.names) for part in parts for piece in part.batch]
    return max(len(names) / SPLIT_INLINE_BLOCKS, sum(names) / SPLIT_INLINE_NAMES)
