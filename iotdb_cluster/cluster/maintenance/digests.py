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
from iotdb_cluster.cluster.transport import DIGEST_PAGE, Deadline, DigestPage, ReadDigestPage
from iotdb_cluster.cluster.transport.messages import CONTENT, OfGroup
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.content import Content, PinnedContent, merged_digests
from iotdb_cluster.data.digests import Pinned
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage.digest import device_records, new_digest

CONTENT_MS = 3_600_000  # a digest reads all data
PAGE_BYTES = 1 << 20  # size of the digest records that one shard returns at a time


class Contents:
    """Computes database digests by combining the partial digests of all group leaders."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(CONTENT, self._content)
        node.calls.serve(DIGEST_PAGE, self._page)

    async def digests(self) -> dict[str, str]:
        """Return the digest of each database, by path.

        The groups are not read at the same instant, so the result is only meaningful without concurrent writes.
        """
        deadline = self._node.deadline(CONTENT_MS)
        await self._node.meta.barrier(deadline)
        state = self._node.meta.state
        groups = [group.id for group in state.groups]
        paths = {database.id: database.path for database in state.storage_groups(hidden=True)}
        contents = await asyncio.gather(*(self._ask(group, deadline) for group in groups))
        spread: dict[tuple[int, int], list[ReadDigestPage]] = {}
        for group, content in zip(groups, contents, strict=True):
            for database, key in content.shards:
                spread.setdefault((database, key_partition(key)), []).append(ReadDigestPage(group, database, key, ""))
        combined = Content()
        for (database, partition), shards in spread.items():
            for group, content in zip(groups, contents, strict=True):
                if content.partitions.pop((database, partition), None) is not None:
                    shards.append(ReadDigestPage(group, database, partition, ""))
            if database in paths and (digest := await self._combined(shards, deadline)) is not None:
                combined.partitions[database, partition] = digest
        return merged_digests([*contents, combined], paths)

    async def _combined(self, shards: Sequence[ReadDigestPage], deadline: Deadline) -> str | None:
        """Return the digest that the shards of a partition would have as one, or None if they have no points."""
        total, count = new_digest(), 0
        pages = [DigestPage([], more=True) for _ in shards]
        positions = [""] * len(shards)  # the last device that each shard has returned

        async def refill(index: int) -> None:
            request = structs.replace(shards[index], after=positions[index])
            pages[index] = await self._node.ask_leader(request.group, DIGEST_PAGE, request, deadline, repeatable=False)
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

    async def _page(self, request: ReadDigestPage, deadline: Deadline) -> DigestPage:
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data, shard = self._node.machines[group.id].data, (request.storage_group, request.shard)
        if shard not in data.units():
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "data was moved or dropped while it was read: try again")
        try:
            pinned = Pinned(data.store, {shard: None}, {})
            read = partial(device_records, pinned.readers[shard], request.after, PAGE_BYTES)
            return DigestPage(*await read_pinned(self._node.world.workers, pinned, read))
        except CorruptData as error:
            raise damaged_replica(self._node.id, group.id, error) from None

    async def _ask(self, group: int, deadline: Deadline) -> Content:
        return Content.from_json(
            await self._node.ask_leader(group, CONTENT, OfGroup(group), deadline, repeatable=False)
        )

    async def _content(self, asked: OfGroup, deadline: Deadline) -> Any:
        group = await barrier_at_leader(self._node.driver, asked.group, "strong", deadline)
        try:
            content = PinnedContent(self._node.machines[group.id].data)
            return (await read_pinned(self._node.world.workers, content, content.digests)).to_json()
        except CorruptData as error:
            raise damaged_replica(self._node.id, group.id, error) from None


def damaged_replica(node: int, group: int, error: CorruptData) -> CallerError:
    """Return the error to report if a node's replica of a group is corrupt."""
    return CallerError(Status.INTERNAL_SERVER_ERROR, f"group {group} is corrupt on node {node}: {error}")
