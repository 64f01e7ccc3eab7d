"""The entry that installs a restored shard, and the staging area from which it takes the files."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError, Moved
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.change_tracking import ClaimChanges, TrackedSource
from iotdb_cluster.data.cleanup_entries import MarkShards
from iotdb_cluster.data.entries import EntryHeader, InstalledCounts, InstallShard, OpenShard, encode
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import Fence, OwnSlots
from iotdb_cluster.data.outcomes import EntryResult
from iotdb_cluster.storage.disk.manifest import ManifestState, manifest_bytes
from iotdb_cluster.storage.disk.restore_stage import RestoredCopy
from tests.simulator.disk import SimulatedDisk

DATABASE, VIEW, SLOT, TOKEN = 5, 6, 40, 77
COUNTS = InstalledCounts(4, 2, 2, 1)
INSTALL = InstallShard(OpenShard(0, 0), TOKEN, COUNTS)


def entry(group: DataGroup, body: Any) -> bytes:
    database_id = VIEW if isinstance(body, ClaimChanges) else DATABASE
    return encode(EntryHeader(RequestId(1, 1, group.applied + 1, 1), database_id, SLOT, 1), body)


def apply(group: DataGroup, body: Any) -> EntryResult:
    return group.apply(group.applied + 1, 1, entry(group, body))


def group_with_staged(token: int) -> DataGroup:
    group = DataGroup.open(1, SimulatedDisk(), "/group")
    apply(group, OwnSlots(((SLOT, SLOT, 1),), 1))
    stage = group.restore_stage
    manifest = manifest_bytes(ManifestState((1, 0), (1, 0)))
    stage.finish(stage.begin("incoming"), RestoredCopy(DATABASE, 0, SLOT, 1, token), manifest)
    return group


def test_the_counts_survive_a_checkpoint_and_a_second_installation() -> None:
    group = group_with_staged(TOKEN)
    assert apply(group, INSTALL).value is True
    group.checkpoint_now()
    group = DataGroup.open(1, group.store.files, "/group")
    assert apply(group, InstallShard(OpenShard(0, 0), 1, InstalledCounts(0, 0, 0, 0))).value is True
    assert (group.shards()[DATABASE, 0].installed, group.store.corrupt) == (COUNTS, {})


@pytest.mark.parametrize(
    "log",
    [
        [OpenShard(0, 0), INSTALL],
        [MarkShards(1, (), 0), InstallShard(OpenShard(0, 0, cleanup=1), TOKEN, COUNTS)],
        [MarkShards(1, (), 0), INSTALL],
        [InstallShard(OpenShard(0, 0, cleanup=1), TOKEN, COUNTS)],
        [InstallShard(OpenShard(1, 1), TOKEN, COUNTS)],
        [ClaimChanges(TrackedSource((DATABASE,), ("site",), 10, 0, "v")), INSTALL],
    ],
    ids=["opened", "cleaned", "cleaned here", "cleaned elsewhere", "deleted", "tracked"],
)
def test_nothing_is_installed_after_other_use(log: list[Any]) -> None:
    group = group_with_staged(TOKEN)
    results = [apply(group, body) for body in log]
    assert not any(result.error for result in results)
    assert results[-1].value is False
    assert group.restore_stage.contents()


def test_a_fenced_slot_refuses_files() -> None:
    group = group_with_staged(TOKEN)
    apply(group, Fence(20, ((SLOT, SLOT, 2),), 20))
    assert isinstance(apply(group, INSTALL).error, Moved)


def test_a_replica_without_the_files_does_not_propose_the_entry_and_needs_a_repair_after_it() -> None:
    group = group_with_staged(TOKEN + 1)
    with pytest.raises(CallerError, match="did not receive"):
        group.validate(entry(group, INSTALL))
    assert apply(group, INSTALL).value is True
    assert list(group.corrupt_shards()) == [(DATABASE, 0)]
