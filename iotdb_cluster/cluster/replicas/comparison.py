"""Compares this node's shards with those of the other replicas. See docs/design/damage.md.

The other replicas count a shard's points first, and this one afterwards, at a later log index. Unless points were
deleted in between, a lower count here proves that the replicas differ, even while the shard is being written. A
higher count proves it only if the shard has not changed in between.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas.barriers import local_replica, wait_until_applied, wait_until_current
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.links import Links
from iotdb_cluster.cluster.transport import (
    CONFIRM_SHARDS,
    COUNT_POINTS,
    ConfirmShards,
    CountPoints,
    Deadline,
    PeerMethod,
    PointCounts,
    RequestT,
    ResponseT,
)
from iotdb_cluster.cluster.transport.messages import ConfirmedIndex
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.common.findings import Finding, OutlierFinding
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.partition.slots import partition_bounds
from iotdb_cluster.runtime.tasks import cancel_and_wait, gather_all, watched
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import Pool, is_file_damage
from iotdb_cluster.storage import ShardId, ShardReader, Store
from iotdb_cluster.storage.read.point_count import count_points
from iotdb_cluster.storage.shards.remains import OUTVOTED
from iotdb_cluster.tables.display import DisplayNames

logger = logging.getLogger(__name__)

BATCH_SHARDS_MAX = 250
BATCH_BYTES = 64 * MIB  # a batch ends with the shard that reaches this size
SHARDS_PER_TURN = 2_000
COUNT_TIMEOUT_MS = 60_000  # for one batch
CATCH_UP_MS = 2_000  # how long a replica may take to apply the index of a request
GRACE_MS = 1_000  # how long the slower replicas may take once a majority has responded
LINK_CHECK_MS = 250
RECHECK_MS = 5_000  # interval between comparisons of suspect shards
FINDINGS_MAX = 20
REPAIR_SHOWN_MS = DAY_MS  # how long `doctor` mentions a shard that was repaired because it lacked points
_REMEDY = "find the node whose disk lost or restored files, and replace it; see docs/recovery.md, Replicas differ"
_OUTLIER_REMEDY = (
    "it has probably lost a deletion: stop and replace it, unless the other nodes have lost files; see "
    "docs/recovery.md, Replicas differ"
)


@dataclass(frozen=True, slots=True)
class _Difference:
    """A shard whose number of points differs between replicas. `outvoted_ms` is when a majority had it repaired.

    It blocks only while the node that differs responds. Without that node, a group may need a snapshot from this
    one to regain its quorum.
    """

    text: str
    outvoted_ms: float | None
    is_blocking: bool
    outlier: int = 0  # the node that has more points than a majority, if any; `text` is then about its replica


def describe_shard(node: NodeContext, shard: ShardId, names: DisplayNames | None = None) -> str:
    """Name a shard by its table or tree database, and its time range. Pass `names` when describing many shards."""
    database = node.meta.state.database(shard.database_id)
    names = names or DisplayNames(node.meta.state.tables.all_tables())
    name = f"database {shard.database_id}" if database is None else names.of(database.path)
    low, high = partition_bounds(key_partition(shard.shard_key), node.partition_interval)
    return f"{name} from {low} to {high}"


async def caught_up_replica(
    node: NodeContext, group_id: int, position: ConfirmedIndex, deadline: Deadline
) -> DataGroup:
    """Return this node's replica of a group once it has applied a position. Raises CallerError if it lags."""
    group = local_replica(node.driver, group_id)
    if group.generation != position.generation:
        raise NotReady(f"node {node.id} has another generation of group {group_id}")
    await wait_until_applied(node.driver, group, position.index, deadline.within(node.calls.patience_ms(CATCH_UP_MS)))
    return node.machines[group_id].data


class ReplicaComparison:
    """Confirms that this node's shards lack no points, before their content replaces that of other replicas.

    A shard can lose points unnoticed only when it is loaded from disk, so it is compared once after that.
    """

    def __init__(self, node: NodeContext, links: Links) -> None:
        self._node = node
        self._links = links
        self._locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)  # by group; callers share one comparison
        self._suspects: dict[int, set[ShardId]] = {}  # by group; compared until the replicas agree
        self._differences: dict[tuple[int, ShardId], _Difference] = {}
        node.calls.serve(COUNT_POINTS, self._handle_count)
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
        turn = TurnBudget(SHARDS_PER_TURN)
        for shard in shards:
            pending += _unconfirmed(store, [shard])
            await turn.spend()
        silent = {recipient}
        for batch in _batches(store, pending):
            async with self._locks[group_id]:
                self._check_differences(group_id, _unconfirmed(store, batch))  # `run` repeats their comparison
                await self._compare(group_id, _unconfirmed(store, batch), silent)
            self._check_differences(group_id, _unconfirmed(store, batch))
            if needs_majority and _unconfirmed(store, batch):
                raise NotReady(f"too few replicas of group {group_id} have confirmed that it lacks no points")

    async def confirm_group(self, group_id: int, recipient: int = 0) -> None:
        """Confirm all shards of this node's replica of a group, as `confirm` does."""
        await self.confirm(group_id, self._node.machines[group_id].data.store.shards(), recipient=recipient)

    def _check_differences(self, group_id: int, shards: Iterable[ShardId]) -> None:
        for shard in shards:
            if (difference := self._differences.get((group_id, shard))) is not None and difference.is_blocking:
                text = (
                    f"the replicas differ: on node {difference.outlier or self._node.id}, {difference.text}; {_REMEDY}"
                )
                raise CallerError(Status.QUERY_PROCESS_ERROR, text)

    async def ask_followers(
        self, group: RaftGroup, method: PeerMethod[RequestT, ResponseT], request: RequestT, deadline: Deadline
    ) -> list[ResponseT]:
        """Return the responses of all other voters of a group. Raises CallerError unless each of them responds."""

        async def ask(node: int) -> ResponseT:
            try:
                return await self._call(node, method, request, deadline)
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

    async def run(self) -> None:
        """Compare the suspect shards, and those in which the replicas still differ, until cancelled."""
        while True:
            await asyncio.sleep(RECHECK_MS / 1000)
            now_ms = self._node.world.clock.monotonic_ms()
            for (group_id, shard), difference in list(self._differences.items()):
                machine = self._node.machines.get(group_id)
                if difference.outvoted_ms is None and machine is not None and machine.data.store.is_readable(shard):
                    self.suspect(group_id, [shard])
                elif difference.outvoted_ms is None or now_ms - difference.outvoted_ms > REPAIR_SHOWN_MS:
                    del self._differences[group_id, shard]
            suspects, self._suspects = self._suspects, {}
            for group_id, shards in suspects.items():
                await self.compare(group_id, sorted(shards))

    async def compare(self, group_id: int, shards: Sequence[ShardId]) -> None:
        """Compare shards with the replicas that respond, even if they are confirmed, and record any difference."""
        machine = self._node.machines.get(group_id)
        if machine is not None:
            silent: set[int] = set()
            for batch in _batches(machine.data.store, shards):
                await self._compare(group_id, batch, silent)

    async def compare_unconfirmed(self, group_id: int, shards: Sequence[ShardId]) -> None:
        """Compare those of the shards that are not confirmed yet, and record any difference."""
        if (machine := self._node.machines.get(group_id)) is not None:
            await self.compare(group_id, _unconfirmed(machine.data.store, shards))

    def findings(self) -> Iterator[Finding]:
        """Yield findings for the shards that have or had fewer points than elsewhere."""
        differences = [difference for difference in self._differences.values() if not difference.outlier]
        differences.sort(key=lambda difference: difference.outvoted_ms is not None)
        for difference in differences[:FINDINGS_MAX]:
            if difference.outvoted_ms is None:
                yield Finding(True, f"replicas differ: {difference.text}", _REMEDY)
            else:
                yield Finding(False, f"repaired from the other replicas: {difference.text}", "check this node's disk")

    def outliers(self) -> list[OutlierFinding]:
        """Return findings about the nodes, possibly this one, that have more points in a shard than a majority."""
        return [
            OutlierFinding(item.outlier, shard, Finding(True, f"replicas differ: {item.text}", _OUTLIER_REMEDY))
            for (_, shard), item in self._differences.items()
            if item.outlier
        ][:FINDINGS_MAX]

    # --- one batch ----------------------------------------------------------------------------------------------------

    async def _compare(self, group_id: int, shards: Sequence[ShardId], silent: set[int]) -> None:
        """Compare shards with the voters that are not `silent`, and add those that do not respond to that set."""
        node = self._node
        group = node.driver.groups.get(group_id)
        if group is None or not shards:
            return
        data = node.machines[group_id].data
        instances = {shard: data.store.version(shard)[0] for shard in shards if data.store.is_readable(shard)}
        request = CountPoints(group_id, ConfirmedIndex(group.generation, group.applied), list(instances))
        others = [voter for voter in group.voter_nodes() if voter != node.id and voter not in silent]
        responses = await self._collect_counts(others, request, len(group.raw.configuration.voters) // 2)
        silent.update(voter for voter in others if voter not in responses)
        if not responses:
            for shard in filter(data.store.is_readable, shards):
                self._judge(group, data.store, shard, 0, {}, {})
            return
        try:
            await wait_until_current(node.driver, [group_id], node.patient_deadline(CATCH_UP_MS))
        except CallerError as error:
            logger.info("the replicas of group %d were not compared: %s", group_id, error.message)
            return
        if group.closed or node.machines[group_id].data is not data:
            return
        deletions = dict(data.last_deletions)
        local = await self._count(data, list(instances))
        for number, (shard, count) in enumerate(zip(instances, local.counts, strict=True)):
            if count is None or not data.store.is_readable(shard) or data.store.version(shard)[0] != instances[shard]:
                continue
            counts = {
                voter: theirs
                for voter, response in responses.items()
                if (theirs := response.counts[number]) is not None
                and (theirs <= count or deletions.get(shard.database_id, 0) <= response.index)
            }
            changed_index = data.store.position(shard)[1]
            smaller = {
                voter: theirs
                for voter, theirs in counts.items()
                if theirs < count and changed_index <= responses[voter].index
            }
            self._judge(group, data.store, shard, count, counts, smaller)

    def _judge(
        self,
        group: RaftGroup,
        store: Store,
        shard: ShardId,
        count: int,
        counts: Mapping[int, int],
        smaller: Mapping[int, int],
    ) -> None:
        """Confirm a shard with `count` points, or record a difference, given the counts of other nodes.

        `smaller` are the lower counts that no write explains. Surplus points stay, since they may be the only copy.
        """
        node, voters = self._node, len(group.raw.configuration.voters)
        larger = {voter: theirs for voter, theirs in counts.items() if theirs > count}
        has_surplus = 2 * max(Counter(smaller.values()).values(), default=0) > voters
        has_majority = 2 * (1 + len(counts) - len(larger)) > voters and not has_surplus
        earlier = self._differences.get((group.id, shard))
        if not larger and not has_surplus:
            if has_majority:
                store.set_confirmed(shard, True)
            if earlier is not None and earlier.outvoted_ms is None:
                self._differences[group.id, shard] = replace(earlier, is_blocking=False)
                if 1 + len(counts) >= voters:
                    del self._differences[group.id, shard]
            return
        database = node.meta.state.database(shard.database_id)
        if database is None or database.dropping:  # its files may be deleted before the drop is applied
            return
        outlier = node.id if has_surplus else 0
        subject_count = count
        compared = smaller if has_surplus else larger
        if 2 * (1 + len(counts) - len(larger) - len(smaller)) > voters:
            outlier = min(larger)
            subject_count = larger[outlier]
            compared = {node.id: count} | {voter: theirs for voter, theirs in counts.items() if voter not in larger}
        elsewhere = ", ".join(f"{theirs} on node {voter}" for voter, theirs in sorted(compared.items()))
        text = f"{describe_shard(node, shard)} has {subject_count} points in group {group.id}, but {elsewhere}"
        is_outvoted = 2 * len(larger) > voters
        if earlier is None or is_outvoted:
            logger.error("the replicas differ: on node %d, %s", outlier or node.id, text)
        outvoted_ms = node.world.clock.monotonic_ms() if is_outvoted else None
        self._differences[group.id, shard] = _Difference(
            text, outvoted_ms, is_blocking=not is_outvoted, outlier=outlier
        )
        store.set_confirmed(shard, has_majority)
        if is_outvoted:
            store.mark_corrupt(shard, f"{OUTVOTED}{count} points, but {elsewhere}")

    async def _collect_counts(self, nodes: Sequence[int], request: CountPoints, enough: int) -> dict[int, PointCounts]:
        """Return the responses by node. Once there are `enough`, the others get a short time to follow."""
        deadline = self._node.deadline(COUNT_TIMEOUT_MS)
        responses: dict[int, PointCounts] = {}

        async def ask(node: int) -> None:
            try:
                responses[node] = await self._call(node, COUNT_POINTS, request, deadline)
            except CallerError as error:
                logger.info("node %d did not count the points of group %d: %s", node, request.group, error.message)

        calls = [asyncio.get_running_loop().create_task(ask(node)) for node in nodes]
        try:
            while (running := [call for call in calls if not call.done()]) and len(responses) < enough:
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            if running:
                await asyncio.wait(running, timeout=(GRACE_MS + deadline.elapsed_ms) / 1000)
            for call in filter(asyncio.Task.done, calls):
                call.result()
        finally:
            await cancel_and_wait(*calls)
        return dict(sorted(responses.items()))

    async def _call(
        self, node: int, method: PeerMethod[RequestT, ResponseT], request: RequestT, deadline: Deadline
    ) -> ResponseT:
        """Call a node. A count may take long, so a dead node is recognized by its link instead of by a timeout."""

        def check_link() -> None:
            if self._links.is_cut(node) and node not in self._node.calls.relays:
                raise CallerError(Status.NO_CONNECTION, f"node {node} does not respond")

        return await watched(self._node.calls.call(node, method, request, deadline), check_link, LINK_CHECK_MS)

    async def _handle_count(self, request: CountPoints, deadline: Deadline) -> PointCounts:
        data = await caught_up_replica(self._node, request.group, request.position, deadline)
        return await self._count(data, [ShardId(*shard) for shard in request.shards])

    async def _count(self, data: DataGroup, shards: Sequence[ShardId]) -> PointCounts:
        index, store = data.applied, data.store
        with ExitStack() as pins:
            readers = [
                pins.enter_context(store.reader(shard)) if shard in data.shards() and store.is_readable(shard) else None
                for shard in shards
            ]
            counts = await self._node.world.workers.run(lambda: list(map(_count_or_none, readers)), pool=Pool.LONG)
        return PointCounts(index, counts)


def _count_or_none(reader: ShardReader | None) -> int | None:
    if reader is None:
        return None
    try:
        return count_points(reader)
    except SystemFault as error:
        logger.warning("cannot count the points of shard %s: %s", reader.snapshot.shard, error)
        if is_file_damage(error):
            reader.report_corruption(CorruptData(str(error)))
        return None


def _unconfirmed(store: Store, shards: Iterable[ShardId]) -> list[ShardId]:
    return [shard for shard in shards if store.is_readable(shard) and not store.is_confirmed(shard)]


def _batches(store: Store, shards: Iterable[ShardId]) -> Iterator[list[ShardId]]:
    batch: list[ShardId] = []
    batch_bytes = 0
    for shard in filter(store.is_readable, shards):
        batch.append(shard)
        batch_bytes += store.shard_bytes(shard)
        if len(batch) == BATCH_SHARDS_MAX or batch_bytes >= BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch
