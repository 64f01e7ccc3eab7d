"""Computes a digest of each database. Equal contents give equal digests, however they are distributed."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from functools import partial
from operator import itemgetter
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader, read_pinned
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import CONTENT, DIGEST_PAGE, DigestPage, GroupRequest, ReadDigestPage
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.content import ContentHashes, PinnedContent, merged_digests
from iotdb_cluster.data.digests import PinnedState
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage.read.digest import device_records, new_digest

DIGEST_TIMEOUT_MS = 3_600_000  # a digest reads all data
PAGE_BYTES = 1 << 20  # size of the digest records that one shard returns at a time


class ContentDigests:
    """Computes database digests by combining the partial digests of all group leaders."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(CONTENT, self._handle_content)
        node.calls.serve(DIGEST_PAGE, self._handle_page)

    async def digests(self) -> dict[str, str]:
        """Return the digest of each database, by path.

        The groups are not read at the same instant, so the result is only meaningful without concurrent writes.
        """
        deadline = self._node.deadline(DIGEST_TIMEOUT_MS)
        await self._node.meta.barrier(deadline)
        state = self._node.meta.state
        groups = [group.id for group in state.groups]
        paths = {database.id: database.path for database in state.stored_databases()}
        contents = await asyncio.gather(*(self._fetch_content(group, deadline) for group in groups))
        shards_by_partition: dict[tuple[int, int], list[ReadDigestPage]] = {}
        for group, content in zip(groups, contents, strict=True):
            async for database, key in paced(content.shards):
                shards_by_partition.setdefault((database, key_partition(key)), []).append(
                    ReadDigestPage(group, database, key, "")
                )
        combined = ContentHashes()
        for (database, partition), shards in shards_by_partition.items():
            for group, content in zip(groups, contents, strict=True):
                if content.partitions.pop((database, partition), None) is not None:
                    shards.append(ReadDigestPage(group, database, partition, ""))
            if database in paths and (digest := await self._partition_digest(shards, deadline)) is not None:
                combined.partitions[database, partition] = digest
        return await self._node.world.workers.run(merged_digests, [*contents, combined], paths, pool=Pool.LONG)

    async def _partition_digest(self, shards: Sequence[ReadDigestPage], deadline: Deadline) -> str | None:
        """Return the digest that the shards of a partition would have as one, or None if they have no points."""
        total, count = new_digest(), 0
        pages = [DigestPage([], more=True) for _ in shards]
        positions = [""] * len(shards)  # the last device that each shard has returned

        async def refill(index: int) -> None:
            request = structs.replace(shards[index], after=positions[index])
            pages[index] = await self._node.send_to_leader(
                request.group, DIGEST_PAGE, request, deadline, repeatable=False
            )
            if pages[index].records:
                positions[index] = pages[index].records[-1][0]

        def consume() -> int:
            """Hash the buffered records that sort before all records still to be fetched. Return their number."""
            horizon = min((last for last, page in zip(positions, pages, strict=True) if page.more), default=None)
            final = []
            for records in (page.records for page in pages):
                end = len(records) if horizon is None else bisect_right(records, horizon, key=itemgetter(0))
                final += records[:end]
                del records[:end]
            total.update(b"".join([record for _, record in sorted(final)]))
            return len(final)

        while drained := [index for index, page in enumerate(pages) if page.more and not page.records]:
            await asyncio.gather(*map(refill, drained))
            count += await self._node.world.workers.run(consume, pool=Pool.LONG)
        return total.hexdigest() if count else None

    async def _handle_page(self, request: ReadDigestPage, deadline: Deadline) -> DigestPage:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data, shard = self._node.machines[group.id].data, (request.database_id, request.shard)
        if shard not in data.shards():
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "data was moved or dropped while it was read: try again")
        try:
            pinned = PinnedState(data.store, {shard: None}, {})
            read = partial(device_records, pinned.readers[shard], request.after, PAGE_BYTES)
            return DigestPage(*await read_pinned(self._node.world.workers, pinned, read))
        except CorruptData as error:
            raise corrupt_replica_error(self._node.id, group.id, error) from None

    async def _fetch_content(self, group: int, deadline: Deadline) -> ContentHashes:
        hashes = await self._node.send_to_leader(group, CONTENT, GroupRequest(group), deadline, repeatable=False)
        return await self._node.world.workers.run(ContentHashes.from_json, hashes, pool=Pool.LONG)

    async def _handle_content(self, request: GroupRequest, deadline: Deadline) -> Any:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        try:
            content = PinnedContent(self._node.machines[group.id].data)
            return await read_pinned(self._node.world.workers, content, lambda: content.digests().to_json())
        except CorruptData as error:
            raise corrupt_replica_error(self._node.id, group.id, error) from None


def corrupt_replica_error(node: int, group: int, error: CorruptData) -> CallerError:
    """Return the error to report if a node's replica of a group is corrupt."""
    return CallerError(Status.INTERNAL_SERVER_ERROR, f"group {group} is corrupt on node {node}: {error}")
