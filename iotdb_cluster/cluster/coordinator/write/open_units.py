"""Finds and opens the shards of an insert. A shard is first listed at the schema slot, then opened in its group."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog, Place
from iotdb_cluster.cluster.coordinator.write.parts import Part
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.coordinator.write.shard_layouts import ShardLayouts, split_by_bucket, unplaced_in
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Moved, StaleSchema, Status
from iotdb_cluster.common.outcomes import exceeds_limit
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.shard_keys import key_bucket, key_partition, shard_key
from iotdb_cluster.data.entries import Header, ListPartition, OpenUnit, encode
from iotdb_cluster.data.state import retired_shard
from iotdb_cluster.partition.buckets import UNDIVIDED, device_hashes
from iotdb_cluster.runtime.world import Pool

OPEN_UNITS_MAX = 100_000  # size of the cache of open shards
TOGETHER_MAX = 100  # shards opened by one call; the leader checks and applies them without yielding
CALLS_AT_ONCE = 4  # per insert and data group, to leave log capacity for other clients
SPLIT_INLINE_NAMES, SPLIT_INLINE_BLOCKS = 15_000, 1_000  # larger parts are split on a worker thread
_WHOLE = -1  # replaces the slot of a shard that is the only one of its partition

Shard: TypeAlias = tuple[StorageGroupRef, int]  # database and shard key
Placed: TypeAlias = list[tuple[Part, Place]]
Failed: TypeAlias = list[tuple[Part, CallerError | None]]
_Outcomes: TypeAlias = dict[Shard, Any]  # the response to each shard's entry, or its CallerError


class _OpenShard(NamedTuple):
    slot: int
    generation: int


class OpenUnits:
    """Opens the shards that inserts need, and caches the open shards with their slots."""

    def __init__(self, node: NodeContext, catalog: Catalog) -> None:
        self._node = node
        self._catalog = catalog
        self._open = Cache[tuple[int, int], _OpenShard]("open_shards", entries_max=OPEN_UNITS_MAX)
        self.layouts = ShardLayouts(node)

    def forget(self, group: StorageGroupRef, key: int) -> None:
        self._open.pop((group.id, key))
        self.layouts.forget(group, key_partition(key))

    def clear(self) -> None:
        self._open.clear()
        self.layouts.clear()

    def place_of_device(self, group: StorageGroupRef, device: str, partition: int) -> Place | None:
        """Return the slot location of a device's points in a time partition, or None if it is not cached."""
        layout = self.layouts.layout(group, partition)
        if layout is None:
            return None
        bucket = self.layouts.roster(group).bucket_of(device_hashes([device])[0], layout)
        shard = self._open.get((group.id, shard_key(partition, bucket)))
        return None if shard is None else self._place(group, shard_key(partition, bucket), shard.slot)

    def _place(self, group: StorageGroupRef, key: int, slot: int) -> Place:
        return self._catalog.place_of(slot) if key_bucket(key) else self._catalog.place(group, key)

    async def place(self, parts: Sequence[Part], deadline: Deadline) -> tuple[Placed, Failed]:
        """Split per-partition parts by shard and open those shards. Return the located parts and the failed ones."""
        for part in parts:
            cached = self._open.get((part.group.id, part.partition))
            if cached is None or cached.slot != _WHOLE:
                break
            part.generation = cached.generation
        else:
            return [(part, self._catalog.place(part.group, part.partition)) for part in parts], []
        listed: _Outcomes = {}
        parts, failed = await self._split(parts, listed, deadline)
        shards: _Outcomes = {_shard(part): self._open.get((part.group.id, part.partition)) for part in parts}
        if closed := [shard for shard, cached in shards.items() if cached is None]:
            shards |= await self._open_all(closed, listed, deadline)
        placed: Placed = []
        for part in parts:
            if isinstance(outcome := shards[_shard(part)], CallerError):
                failed.append((part, outcome))
            elif outcome.generation != part.generation:
                failed.append((part, retired_shard(part.partition)))
            else:
                placed.append((part, self._place(part.group, part.partition, outcome.slot)))
        return placed, failed

    async def open(self, part: Part, deadline: Deadline) -> None:
        """Add a part's shard to its database's directory, then open it. Both steps are idempotent."""
        outcome = (await self._open_all([_shard(part)], {}, deadline))[_shard(part)]
        if isinstance(outcome, CallerError):
            raise outcome
        if key_bucket(part.partition) and outcome.generation != part.generation:  # it may be in another group now
            raise retired_shard(part.partition)

    # --- splitting ----------------------------------------------------------------------------------------------------

    async def _split(self, parts: Sequence[Part], listed: _Outcomes, deadline: Deadline) -> tuple[list[Part], Failed]:
        """Split parts by bucket, and return the resulting and the failed parts.

        Partitions whose layout or roster is not cached are first listed at the schema slot, and added to `listed`.
        """
        done: list[Part] = []
        failed: Failed = []
        while True:
            waiting = []
            for part in parts:
                if (split := await self._split_cached(part)) is None:
                    waiting.append(part)
                else:
                    done += split
            if not waiting:
                return done, failed
            listed |= await self._list_all(await self._enrolling(waiting), deadline)
            failed += [(part, error) for part in waiting if isinstance(error := listed[_shard(part)], CallerError)]
            parts = [part for part in waiting if not isinstance(listed[_shard(part)], CallerError)]

    async def _split_cached(self, part: Part) -> list[Part] | None:
        layout, part.generation = self.layouts.listing(part.group, part.partition)
        if layout is None:
            return None
        if layout == UNDIVIDED:
            return [part]
        roster = self.layouts.roster(part.group)
        if _is_small([part]):
            return split_by_bucket(part, layout, roster)
        return await self._node.world.workers.run(split_by_bucket, part, layout, roster, pool=Pool.SHORT)

    async def _enrolling(self, parts: Sequence[Part]) -> dict[Shard, ListPartition]:
        """Return the entries that list the parts' partitions. A database's first entry also enrolls its new devices."""
        by_database: dict[StorageGroupRef, list[Part]] = {}
        for part in parts:
            by_database.setdefault(part.group, []).append(part)
        listings: dict[Shard, ListPartition] = {}
        for group, own in by_database.items():
            proposed, first = self.layouts.proposed_layout(group), own[0].partition
            layout, hashes = self.layouts.layout(group, first) or proposed, list[int]()
            if layout != UNDIVIDED and _is_small(own):
                hashes = unplaced_in(own, layout, self.layouts.roster(group))
            elif layout != UNDIVIDED:
                run = self._node.world.workers.run
                hashes = await run(unplaced_in, own, layout, self.layouts.roster(group), pool=Pool.SHORT)
            for partition in dict.fromkeys(part.partition for part in own):
                slot = self._catalog.place(group, partition).slot
                devices, exempt = tuple(hashes) if partition == first else (), self.layouts.is_exempt(partition)
                listings[group, partition] = ListPartition(slot, *proposed, devices, exempt=exempt)
        return listings

    # --- listing and opening ------------------------------------------------------------------------------------------

    async def _open_all(self, shards: Sequence[Shard], listed: _Outcomes, deadline: Deadline) -> _Outcomes:
        """Open shards, first listing those that are not in `listed`. Return the state or error of each shard."""
        unlisted = {shard: self._listing(*shard) for shard in shards if shard not in listed}
        listed = listed | await self._list_all(unlisted, deadline)
        outcomes = {shard: listed[shard] for shard in shards}

        def entry(shard: Shard) -> tuple[int, bytes]:
            (group, key), response = shard, listed[shard]
            place = self._place(group, key, response.get("slot", _WHOLE))
            header = Header(NO_REQUEST, group.id, place.slot, place.epoch, 0, key)
            return place.group, encode(header, OpenUnit.from_json(response))

        async def alone(shard: Shard) -> Any:
            owner, opening = entry(shard)
            return await self._node.proposals.propose_when_ready(lambda: owner, opening, deadline)

        ready = [shard for shard in shards if not isinstance(listed[shard], CallerError)]
        for (group, key), outcome in (await self._propose_all(ready, entry, alone, deadline)).items():
            if isinstance(outcome, CallerError):
                outcomes[group, key] = outcome
            else:
                response = listed[group, key]
                outcomes[group, key] = _OpenShard(response.get("slot", _WHOLE), response.get("generation", 0))
                self._open.put((group.id, key), outcomes[group, key])
        return outcomes

    def _listing(self, group: StorageGroupRef, key: int) -> ListPartition:
        if key_bucket(key):
            return ListPartition(self.layouts.proposed_slot(group, key))
        slot, layout = self._catalog.place(group, key).slot, self.layouts.proposed_layout(group)
        return ListPartition(slot, *layout, exempt=self.layouts.is_exempt(key))

    async def _list_all(self, listings: Mapping[Shard, ListPartition], deadline: Deadline) -> _Outcomes:
        """List shards at their schema slots, and cache the layouts and rosters in the responses."""

        def entry(shard: Shard) -> tuple[int, bytes]:
            (group, key), schema = shard, self._catalog.schema_place(shard[0])
            _, generation = self.layouts.listing(group, key_partition(key))
            header = Header(NO_REQUEST, group.id, schema.slot, schema.epoch, 0, key, generation)
            return schema.group, encode(header, listings[shard])

        async def alone(shard: Shard) -> Any:
            async def propose() -> Any:
                owner, listing = entry(shard)
                return await self._node.proposals.propose_when_ready(lambda: owner, listing, deadline)

            try:
                return await self._catalog.following(propose, deadline)
            except Moved:  # callers would mistake this for a move of the shard's slot
                raise CallerError(Status.TIME_OUT, f"the schema of {shard[0].path} is being moved, try again") from None

        outcomes = await self._propose_all(list(listings), entry, alone, deadline)
        for (group, key), outcome in outcomes.items():
            if not isinstance(outcome, CallerError) and not key_bucket(key):
                self.layouts.record(group, key, outcome)
        return outcomes

    async def _propose_all(
        self,
        shards: Sequence[Shard],
        entry: Callable[[Shard], tuple[int, bytes]],
        alone: Callable[[Shard], Awaitable[Any]],
        deadline: Deadline,
    ) -> _Outcomes:
        """Propose `entry(shard)` for each shard, batched by data group, and return the outcomes by shard.

        Refused entries are retried individually with `propose_one`.
        """
        outcomes: _Outcomes = {}

        async def propose_alone(shard: Shard) -> None:
            try:
                outcomes[shard] = await alone(shard)
            except CallerError as error:
                outcomes[shard] = error

        async def propose_together(owner: int, members: Sequence[tuple[Shard, bytes]]) -> None:
            wanted = [ProposedEntry(lambda _, payload=payload: payload, divisible=True) for _, payload in members]  # type: ignore[misc]
            async with calls[owner]:
                responses = await self._node.proposals.propose_together(lambda: owner, wanted, deadline)
                outcomes.update(zip([shard for shard, _ in members], responses, strict=True))
                await asyncio.gather(*(propose_alone(shard) for shard, _ in members if _may_retry(outcomes[shard])))

        if len(shards) == 1:
            await propose_alone(shards[0])
            return outcomes
        by_owner: dict[int, list[tuple[Shard, bytes]]] = {}
        for count, shard in enumerate(shards, 1):
            owner, payload = entry(shard)
            by_owner.setdefault(owner, []).append((shard, payload))
            if count % TOGETHER_MAX == 0:
                await asyncio.sleep(0)
        calls = {owner: asyncio.Semaphore(CALLS_AT_ONCE) for owner in by_owner}
        await asyncio.gather(
            *(
                propose_together(owner, members[first : first + TOGETHER_MAX])
                for owner, members in by_owner.items()
                for first in range(0, len(members), TOGETHER_MAX)
            )
        )
        return {shard: outcomes[shard] for shard in shards}


def _may_retry(outcome: Any) -> bool:
    return isinstance(outcome, CallerError) and not isinstance(outcome, StaleSchema) and not exceeds_limit(outcome)


def _shard(part: Part) -> Shard:
    return part.group, part.partition


def _is_small(parts: Sequence[Part]) -> bool:
    names = [len(piece.block.devices.names) for part in parts for piece in part.batch]
    return len(names) <= SPLIT_INLINE_BLOCKS and sum(names) <= SPLIT_INLINE_NAMES
