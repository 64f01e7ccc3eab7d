"""Shards for new time partitions are opened in batches, and one that must wait does not delay the others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.common.errors import CallerError, Moved, Status
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.shard_opener import SHARDS_PER_CALL_MAX
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.entries import decode_header
from iotdb_cluster.data.splitting import batch_of
from tests.coordinator.write.test_insert_routing import (
    INTERVAL,
    FakeCatalog,
    FakeProposals,
    tablet,
    writer_with,
)
from tests.support.raft_drivers import run_virtual, world_of


class RecordingProposals(FakeProposals):
    """Fake proposals that record unbatched entries and reject the partitions in `refused` within a batch."""

    def __init__(self, refused: dict[int, CallerError]) -> None:
        super().__init__(lambda *_: None)
        self.refused = refused
        self.alone: list[tuple[EntryKind, int]] = []
        self.calls = 0

    async def propose_when_ready(self, group: Callable[[], int], entry: bytes, deadline: Deadline) -> Any:
        kind, header = decode_header(entry)
        self.alone.append((kind, header.shard_key))
        return await super().propose_when_ready(group, entry, deadline)

    async def propose_together(
        self, group: Callable[[], int], wanted: Sequence[ProposedEntry], deadline: Deadline
    ) -> list[Any]:
        self.calls += 1
        outcomes = []
        for entry in wanted:
            payload = entry.payload(RequestId(1, 1, 1, 1))
            kind, header = decode_header(payload)
            if kind not in (EntryKind.LIST_PARTITION, EntryKind.OPEN_SHARD):
                return await super().propose_together(group, wanted, deadline)
            refusal = self.refused.get(header.shard_key)
            outcome = refusal or await super().propose_when_ready(group, payload, deadline)
            outcomes.append(outcome)
        return outcomes


def insert(times: list[int], proposals: RecordingProposals) -> list[WriteFailure]:
    async def main() -> list[WriteFailure]:
        world = world_of(3)
        return await writer_with(world, FakeCatalog(), proposals).insert(
            batch_of([tablet(times)]), 0, Deadline(world, 5_000)
        )

    return run_virtual(main)


def test_new_partitions_are_opened_in_batches() -> None:
    partitions = list(range(3 * SHARDS_PER_CALL_MAX))
    proposals = RecordingProposals({})
    assert not insert([partition * INTERVAL for partition in partitions], proposals)
    assert not proposals.alone
    assert sorted(proposals.opened) == partitions
    assert proposals.calls == 3 + 3 + 1  # lists, opens, and the rows


def test_partition_rejected_in_a_batch_is_opened_separately() -> None:
    proposals = RecordingProposals({2: Moved("its schema slot"), 4: CallerError(Status.PARTITION_NOT_READY, "not yet")})
    assert not insert([partition * INTERVAL for partition in range(6)], proposals)
    assert sorted(proposals.alone) == sorted(
        (kind, partition) for kind in (EntryKind.LIST_PARTITION, EntryKind.OPEN_SHARD) for partition in (2, 4)
    )
    assert sorted(proposals.opened) == list(range(6))
    assert sorted(proposals.written) == [partition * INTERVAL for partition in range(6)]
