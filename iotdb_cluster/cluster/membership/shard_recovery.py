"""Rebuilds a database's shard directory after an accepted data loss has rolled its schema slot back.

The meta group's leader collects the open shards from all data groups, and restores the directory, the layouts, the
list of first devices and the number of the last delete. Until it reports that, the schema slot accepts no other listing
and no delete. Every step is idempotent, so the next leader can start again. See docs/design/shards.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader, read_pinned
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.cluster.transport.messages import (
    SHARD_DEVICES,
    SHARD_SURVEY,
    DatabaseRequest,
    ShardRequest,
    ShardSurvey,
)
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.shard_keys import key_bucket, key_partition, key_text
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.cleanup_entries import EndCleanup
from iotdb_cluster.data.digests import PinnedState
from iotdb_cluster.data.entries import EnsureSeries, EntryHeader, ListPartition, encode
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.state import ShardState
from iotdb_cluster.meta import DatabaseRecord, commands
from iotdb_cluster.partition.buckets import UNDIVIDED, BucketLayout, bucket_hashes
from iotdb_cluster.partition.first_devices_recovery import ShardDevices, recover_first_devices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage import ShardId

logger = logging.getLogger(__name__)

ROUND_MS = 500
STEP_TIMEOUT_MS = 5_000
DEVICES_TIMEOUT_MS = 120_000  # for listing the devices of one shard


class ShardRecovery:
    """Recovers shards while this node leads the meta group, and surveys the data groups that it leads."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(SHARD_SURVEY, self._survey)
        node.calls.serve(SHARD_DEVICES, self._devices)

    async def run(self) -> None:
        """Recover rolled-back schema slots whenever this node leads the meta group, until cancelled."""
        while True:
            await self._node.driver.idle.pause(ROUND_MS)
            if self._node.meta.state.cluster.rolled_back and self._node.meta.leads:
                try:
                    await self._recover_all()
                except CallerError as error:
                    logger.warning("the recovery of shards after an accepted loss will be retried: %s", error.message)

    def _deadline(self) -> Deadline:
        return self._node.deadline(STEP_TIMEOUT_MS)

    async def _recover_all(self) -> None:
        state = self._node.meta.state
        loss, slots = state.losses[-1].meta_index, state.cluster.rolled_back
        for database in state.stored_databases():
            if state.slot_map.schema_slot_of(database.path) in slots:
                await self._recover(database)
        await self._node.meta.propose(commands.FinishRollback(loss), self._deadline())

    async def _recover(self, database: DatabaseRecord) -> None:
        node, state = self._node, self._node.meta.state
        owners = tuple(state.table.owners)
        requests = [DatabaseRequest(group, database.id) for group in sorted(set(owners))]
        surveys = await asyncio.gather(
            *(node.send_to_leader(r.group, SHARD_SURVEY, r, self._deadline()) for r in requests)
        )
        if tuple(node.meta.state.table.owners) != owners:
            raise NotReady("slots have moved during the survey")
        by_group = {request.group: survey for request, survey in zip(requests, surveys, strict=True)}
        shards = {
            key: shard_state
            for group, survey in by_group.items()
            for key, fields in survey.shards.items()
            if owners[(shard_state := ShardState.from_json(fields)).slot] == group
        }
        schema = by_group[owners[state.slot_map.schema_slot_of(database.path)]]
        last_cleanup = max(survey.last_cleanup for survey in surveys)
        if not schema.listed and (shards or last_cleanup):  # the slot may have lost the database altogether
            await self._propose(database, 0, EnsureSeries(database.path, ()))
        if last_cleanup:
            await self._propose(database, 0, EndCleanup(last_cleanup + 1))
        generations = Counter(schema.generations)
        for key, shard_state in shards.items():
            generations[key_partition(key)] = max(generations[key_partition(key)], shard_state.generation)
        shards = {
            key: shard_state
            for key, shard_state in shards.items()
            if shard_state.generation == generations[key_partition(key)]
        }
        if shards:
            listed = [key for key in schema.listed if schema.generations.get(key, 0) == generations[key_partition(key)]]
            await self._list_again(database, shards, structs.replace(schema, listed=listed), generations)

    async def _list_again(
        self, database: DatabaseRecord, shards: Mapping[int, ShardState], schema: ShardSurvey, generations: Counter[int]
    ) -> None:
        """Add the surviving shards back to the directory, each under the newest generation of its partition."""
        state = self._node.meta.state
        layouts = {
            key_partition(key): BucketLayout(*shard_state.layout)
            for key, shard_state in shards.items()
            if shard_state.layout
        }
        layouts |= {
            key: BucketLayout(*schema.layouts.get(key, UNDIVIDED)) for key in schema.listed if not key_bucket(key)
        }
        added = await self._lost_first_devices(database, shards, layouts, schema.first_devices)
        floor = max(shard_state.floor for shard_state in shards.values())
        counters = floor, max(floor, *(shard_state.last_intent for shard_state in shards.values()))

        # Bucket 0 comes first, as it brings the layout. The partition with the largest capacity takes the devices.
        widest = max(layouts, key=lambda partition: layouts[partition].capacity, default=key_partition(min(shards)))
        unlisted = {*shards, *map(key_partition, shards)} - set(schema.listed)
        for key in sorted({widest, *unlisted}):
            layout, generation = layouts.get(key_partition(key), UNDIVIDED), generations[key_partition(key)]
            if not key_bucket(key):
                slot, devices = state.slot_map.slot_of(database.path, key), tuple(added) if key == widest else ()
                listing = ListPartition(slot, *layout, devices, counters, exempt=True)
                await self._propose(database, key, listing, generation)
            elif key_bucket(key) < layout.buckets:
                await self._propose(database, key, ListPartition(shards[key].slot, recovered=counters), generation)
            else:
                logger.error("%s: shard %s is not in its partition's layout and is lost", database.path, key_text(key))
        logger.info("%s: recovered %d shards and %d roster positions", database.path, len(unlisted), len(added))

    async def _lost_first_devices(
        self,
        database: DatabaseRecord,
        shard_states: Mapping[int, ShardState],
        layouts: Mapping[int, BucketLayout],
        first_devices: bytes,
    ) -> list[int]:
        """Return the device hashes that a rollback removed from a database's first devices, using its surviving shards.

        Partitions whose capacity the list has already reached cannot depend on them, and are skipped.
        """
        shard_devices = []
        for key, shard_state in sorted(shard_states.items()):
            layout = layouts.get(key_partition(key), UNDIVIDED)
            if layout.capacity > len(first_devices) // 4:
                group, deadline = (
                    self._node.meta.state.table.owners[shard_state.slot],
                    self._node.deadline(DEVICES_TIMEOUT_MS),
                )
                request = ShardRequest(group, database.id, key)
                hashes = await self._node.send_to_leader(group, SHARD_DEVICES, request, deadline, repeatable=False)
                shard_devices.append(ShardDevices(layout, key_bucket(key), hashes))
        return await self._node.world.workers.run(recover_first_devices, first_devices, shard_devices, pool=Pool.LONG)

    async def _propose(self, database: DatabaseRecord, key: int, body: EntryBody[object], generation: int = 0) -> None:
        slot = self._node.meta.state.slot_map.schema_slot_of(database.path)
        owner, epoch = self._node.meta.state.owner_of_slot(slot)
        entry = ProposedEntry(
            lambda request: encode(EntryHeader(request, database.id, slot, epoch, 0, key, generation), body)
        )
        await self._node.proposals.propose_once(lambda: owner.id, entry, self._deadline())

    # --- at the leaders of data groups --------------------------------------------------------------------------------

    async def _survey(self, request: DatabaseRequest, deadline: Deadline) -> ShardSurvey:
        await self._node.meta.barrier(deadline)
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data, table = self._node.machines[group.id].data, self._node.meta.state.table
        if any(data.slot_epoch(slot) != table.owner(slot)[1] for slot in table.slots_of(group.id)):
            raise NotReady(f"group {group.id} has not taken over all of its slots yet")
        database = request.database_id
        shards, last_cleanup = {}, data.last_cleanup(database)
        for (database_id, key), shard_state in data.shards().items():
            if database_id == database:  # the files are of a later generation if the log has lost its opening
                generation = max(shard_state.generation, data.store.generation(ShardId(database_id, key)))
                shards[key] = replace(
                    shard_state, generation=generation, cleanup=last_cleanup, installed=None
                ).to_json()
        if database in data.database_ids():
            header = data.schema_header(database)
            if schema := data.schema(database, header.slot, header.slot_epoch):
                layouts, first_devices = dict(schema.sharding.layouts), schema.sharding.first_devices
                generations = {key: shard.generation for key, shard in schema.directory.items() if shard.generation}
                return ShardSurvey(shards, list(schema.directory), layouts, first_devices, last_cleanup, generations)
        return ShardSurvey(shards, [], {}, b"", last_cleanup)

    async def _devices(self, request: ShardRequest, deadline: Deadline) -> list[int]:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data, shard = self._node.machines[group.id].data, (request.database_id, request.shard)
        database = self._node.meta.state.database(request.database_id)
        if database is None or shard not in data.shards():
            raise NotReady(f"shard {key_text(request.shard)} was moved or dropped")

        def hashes() -> list[int]:
            return bucket_hashes(database, dict.fromkeys(device for device, _, _ in pinned.readers[shard].series()))

        try:
            pinned = PinnedState(data.store, {shard: None}, {})
            return await read_pinned(self._node.world.workers, pinned, hashes)
        except CorruptData as error:
            machine = self._node.machines[group.id]
            if shard in machine.damage.accepted or not machine.is_only_voter:
                raise NotReady(f"shard {key_text(request.shard)} is corrupt and not repaired yet: {error}") from None
            logger.error("group %d: cannot recover the devices of corrupt shard %s: %s", group.id, shard, error)
            return []  # no copy is readable, and waiting would block the database's writes forever
