"""Compares this node's shards with those of the other replicas. See docs/design/damage.md.

Only counts at the same log index are compared, so a difference is never the effect of a write or a deletion.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.links import PeerLinks
from iotdb_cluster.cluster.replicas.local_counts import EXAMINED_SHARDS_PER_TURN, LocalCounter
from iotdb_cluster.cluster.replicas.point_counts import CountPair, PointCounter
from iotdb_cluster.cluster.transport import (
    CONFIRM_SHARDS,
    ConfirmShards,
    Deadline,
    PeerMethod,
)
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import Finding, OutlierFinding
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.partition.slots import partition_bounds
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.turns import paced, paced_batches
from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.shard_history import ShardHistory
from iotdb_cluster.storage.shards.remains import OUTVOTED
from iotdb_cluster.tables.display import DisplayNames

logger = logging.getLogger(__name__)

BATCH_SHARDS_MAX = 250
BATCH_BYTES = 64 * MIB  # a batch ends with the shard that reaches this size
SHARDS_PER_TURN = 1_000  # of which it is looked up whether they are confirmed
ATTEMPTS_MAX = 3  # of a comparison during which the shards change more often than their history can record
RECHECK_MS = 5_000  # interval between comparisons of suspect shards
FINDINGS_MAX = 20
_REMEDY = "find the node whose disk lost or restored files, and replace it; see docs/recovery.md, Replicas differ"
_OUTLIER_REMEDY = (
    "it has probably lost a deletion: stop and replace it, unless the other nodes have lost files; see "
    "docs/recovery.md, Replicas differ"
)


@dataclass(frozen=True, slots=True)
class _Difference:
    """A shard whose number of points differs between replicas.

    It blocks only while the node that differs responds. Without that node, a group may need a snapshot from this
    one to regain its quorum.
    """

    text: str
    is_blocking: bool
    outlier: int = 0  # the node that has more points than a majority, if any; `text` is then about its replica


def describe_shard(node: NodeContext, shard: ShardId, names: DisplayNames | None = None) -> str:
    """Name a shard by its table or tree database, and its time range. Pass `names` when describing many shards."""
    database = node.meta.state.database(shard.database_id)
    names = names or DisplayNames(node.meta.state.tables.all_tables())
    name = f"database {shard.database_id}" if database is None else names.of(database.path)
    low, high = partition_bounds(key_partition(shard.shard_key), node.partition_interval)
    return f"{name} from {low} to {high}"


class ReplicaComparison:
    """Confirms that this node's shards lack no points, before their content replaces that of other replicas.

    A shard can lose points unnoticed only when it is loaded from disk, so it is compared once after that.
    """

    def __init__(self, node: NodeContext, links: PeerLinks) -> None:
        self._node = node
        self._local_counter = LocalCounter(node)
        self._counter = PointCounter(node, links, self._local_counter)
        self._locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)  # by group; callers share one comparison
        self._suspects: dict[int, set[ShardId]] = {}  # by group; compared until the replicas agree
        self._differences: dict[tuple[int, ShardId], _Difference] = {}
        self._activity = node.runner.add(MaintenanceJob("replica_comparison", self._recheck, RECHECK_MS, share=0.5))
        node.calls.serve(CONFIRM_SHARDS, self._handle_confirm)

    # --- before a destructive step ------------------------------------------------------------------------------------

    async def confirm(
        self, group_id: int, shards: Iterable[ShardId], *, recipient: int = 0, needs_majority: bool = False
    ) -> None:
        """Compare the shards that are not confirmed yet. One that a majority outvotes becomes corrupt.

        Raises CallerError if another replica has more points and no majority decides, or with `needs_majority` if too
        few replicas respond. The node `recipient` is not asked, because it is known to lack data.
        """
        store = self._node.machines[group_id].data.store
        if self._node.machines[group_id].is_only_voter:
            return
        pending: list[ShardId] = []
        async for some in paced_batches(shards, SHARDS_PER_TURN):
            pending += _unconfirmed(store, some)
        silent = {recipient}
        async for batch in _batches(store, pending):
            async with self._locks[group_id]:
                self._check_differences(group_id, _unconfirmed(store, batch))  # `_recheck` repeats their comparison
                await self._compare(group_id, _unconfirmed(store, batch), silent)
            self._check_differences(group_id, _unconfirmed(store, batch))
            if needs_majority and _unconfirmed(store, batch):
                raise NotReady(f"too few replicas of group {group_id} have confirmed that it lacks no points")

    async def confirm_group(self, group_id: int, recipient: int = 0) -> None:
        """Confirm all shards of this node's replica of a group, as `confirm` does."""
        await self.confirm(group_id, self._node.machines[group_id].data.store.iterate(), recipient=recipient)

    def _check_differences(self, group_id: int, shards: Iterable[ShardId]) -> None:
        for shard in shards:
            if (difference := self._differences.get((group_id, shard))) is not None and difference.is_blocking:
                text = (
                    f"the replicas differ: on node {difference.outlier or self._node.id}, {difference.text}; {_REMEDY}"
                )
                raise CallerError(Status.QUERY_PROCESS_ERROR, text)

    async def ask_followers[RequestT, ResponseT](
        self, group: RaftGroup, method: PeerMethod[RequestT, ResponseT], request: RequestT, deadline: Deadline
    ) -> list[ResponseT]:
        """Return the responses of all other voters of a group. Raises CallerError unless each of them responds."""

        async def ask(node: int) -> ResponseT:
            try:
                return await self._counter.call(node, method, request, deadline)
            except CallerError as error:  # under its own code, the caller would retry this while it holds locks
                text = f"node {node} cannot confirm the content of group {group.id}: {error.message}"
                raise CallerError(Status.EXECUTE_STATEMENT_ERROR, text) from None

        nodes = group.voter_nodes()
        if len(nodes) < len(group.raw.configuration.voters):
            raise NotReady(f"the members of group {group.id} are changing")
        return await gather_all(ask(node) for node in nodes if node != self._node.id)

    async def _handle_confirm(self, request: ConfirmShards, _: Deadline) -> str:
        store = self._node.machines[request.group].data.store
        first, last = (time // self._node.partition_interval for time in (request.low, request.high))
        earlier = (shard for database in request.database_ids for shard in store.shards_up_to(database, last))
        try:
            await self.confirm(request.group, (shard for shard in earlier if key_partition(shard.shard_key) >= first))
        except CallerError as error:
            return error.message
        return ""

    # --- in the background --------------------------------------------------------------------------------------------

    def suspect(self, group_id: int, shards: Iterable[ShardId]) -> None:
        """Have shards compared soon, even if they are confirmed."""
        self._suspects.setdefault(group_id, set()).update(shards)

    async def _recheck(self) -> None:
        """Compare the suspect shards, and those in which the replicas still differ. Then save the new counts."""
        for group_id, shard in list(self._differences):
            machine = self._node.machines.get(group_id)
            if machine is not None and machine.data.store.is_readable(shard):
                self.suspect(group_id, [shard])
            else:
                del self._differences[group_id, shard]
        for group_id, machine in self._node.machines.items():
            store = machine.data.store
            store.disputed = _unconfirmed(store, store.disputed)
            self.suspect(group_id, store.disputed)
        suspects, self._suspects = self._suspects, {}
        for group_id, shards in suspects.items():
            with self._activity.attempt(f"group {group_id}"):
                await self.compare(group_id, sorted(shards))
        await self._local_counter.maintain_cache()

    async def compare(self, group_id: int, shards: Sequence[ShardId]) -> None:
        """Compare shards with the replicas that respond, even if they are confirmed, and record any difference."""
        machine = self._node.machines.get(group_id)
        if machine is not None:
            silent: set[int] = set()
            async for batch in _batches(machine.data.store, shards):
                await self._compare(group_id, batch, silent)
                note_progress()

    async def compare_unconfirmed(self, group_id: int, shards: Sequence[ShardId]) -> None:
        """Compare those of the shards that are not confirmed yet, and record any difference."""
        if (machine := self._node.machines.get(group_id)) is not None:
            await self.compare(group_id, _unconfirmed(machine.data.store, shards))

    def findings(self) -> Iterator[Finding]:
        """Yield findings for the shards that have or had fewer points than elsewhere."""
        differences = [difference for difference in self._differences.values() if not difference.outlier]
        for difference in differences[:FINDINGS_MAX]:
            yield Finding.problem(f"replicas differ: {difference.text}", _REMEDY)
        now_ms = self._node.world.clock.monotonic_ms()
        for machine in self._node.machines.values():
            yield from machine.damage.repair_findings(machine.data.store, now_ms)

    def outliers(self) -> list[OutlierFinding]:
        """Return findings about the nodes, possibly this one, that have more points in a shard than a majority."""
        return [
            OutlierFinding(item.outlier, shard, Finding.problem(f"replicas differ: {item.text}", _OUTLIER_REMEDY))
            for (_, shard), item in self._differences.items()
            if item.outlier
        ][:FINDINGS_MAX]

    # --- one batch ----------------------------------------------------------------------------------------------------

    async def _compare(self, group_id: int, shards: Sequence[ShardId], silent: set[int]) -> None:
        """Compare shards with the voters that are not `silent`, and add those that do not respond to that set."""
        for _ in range(ATTEMPTS_MAX):
            group = self._node.driver.groups.get(group_id)
            if group is None or not shards:
                return
            store = self._node.machines[group_id].data.store
            with ShardHistory(store, shards) as history:
                try:
                    pairs = await self._counter.count_pairs(group, history, silent)
                except CallerError as error:
                    logger.info("the replicas of group %d were not compared: %s", group_id, error.message)
                    note_failure(error.message)
                    return
            for shard, by_node in pairs.items():
                self._judge(group, store, shard, by_node)
            responding = len(set(group.voter_nodes()) - silent - {self._node.id})
            shards = [shard for shard, by_node in pairs.items() if history.is_full and len(by_node) < responding]

    def _judge(self, group: RaftGroup, store: Store, shard: ShardId, pairs: Mapping[int, CountPair]) -> None:
        """Confirm a shard, record a difference, or have the shard repaired, given its counts by other node.

        Only a majority that agrees decides. Surplus points stay even then, since they may be the only copy.
        """
        node = self._node
        voters = len(group.raw.configuration.voters)
        # The nodes may have counted at different indexes, so their differences are added to one count of this replica.
        count = max((pair.own for pair in pairs.values()), default=0)
        counts = {node.id: count} | {voter: count + pair.other - pair.own for voter, pair in pairs.items()}
        agreed = next((value for value, votes in Counter(counts.values()).items() if 2 * votes > voters), None)
        larger = [voter for voter in counts if counts[voter] > count]
        has_surplus = agreed is not None and agreed < count
        is_complete = 2 * (len(counts) - len(larger)) > voters and not has_surplus

        if not larger and not has_surplus:
            if is_complete:
                store.set_confirmed(shard, True)
            earlier = self._differences.pop((group.id, shard), None)
            if earlier is not None and len(counts) < voters:
                self._differences[group.id, shard] = replace(earlier, is_blocking=False)
            return
        database = node.meta.state.database(shard.database_id)
        if database is None or database.dropping:  # its files may be deleted before the drop is applied
            return

        outlier = node.id if has_surplus else min(larger) if agreed == count else 0
        subject = outlier or node.id
        compared = larger if agreed is None else [voter for voter in counts if counts[voter] == agreed]
        elsewhere = ", ".join(f"{counts[voter]} on node {voter}" for voter in sorted(compared))
        text = f"{describe_shard(node, shard)} has {counts[subject]} points in group {group.id}, but {elsewhere}"
        is_outvoted = agreed is not None and agreed > count
        if self._differences.pop((group.id, shard), None) is None or is_outvoted:
            logger.error("the replicas differ: on node %d, %s", subject, text)
        store.set_confirmed(shard, is_complete)
        if is_outvoted:
            store.mark_corrupt(shard, f"{OUTVOTED}{count}, but {elsewhere}")
            node.machines[group.id].damage.record_outvoted(shard, text, node.world.clock.monotonic_ms())
        else:
            self._differences[group.id, shard] = _Difference(text, is_blocking=True, outlier=outlier)


def _unconfirmed(store: Store, shards: Iterable[ShardId]) -> list[ShardId]:
    return [shard for shard in shards if store.is_readable(shard) and not store.is_confirmed(shard)]


async def _batches(store: Store, shards: Iterable[ShardId]) -> AsyncIterator[list[ShardId]]:
    batch: list[ShardId] = []
    batch_bytes = 0
    async for shard in paced(shards, EXAMINED_SHARDS_PER_TURN):
        if not store.is_readable(shard):
            continue
        batch.append(shard)
        batch_bytes += store.shard_bytes(shard)
        if len(batch) == BATCH_SHARDS_MAX or batch_bytes >= BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch
