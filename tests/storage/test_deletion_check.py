"""A deletion rewrites the files that hold a value which it matches, and no others."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.storage import MergeRequest, ShardId
from iotdb_cluster.storage.maintenance import scheduler
from iotdb_cluster.storage.maintenance.deletion_check import DeletionCheck
from tests.storage.old_files import OldFormat, old_files
from tests.storage.store_model import flush, tiny_pages
from tests.storage.weeks import WEEK, WEEKS, Weeks

own_and_shared = pytest.mark.parametrize("shared", [False, True], ids=["own", "shared"])


def history(*, shared: bool, count: int = len(WEEKS)) -> Weeks:
    weeks = Weeks(shared=shared)
    weeks.write(["d0", "d1"], "ab", range(count))
    flush(weeks.store)
    weeks.settle()
    return weeks


def check_erased(weeks: Weeks) -> None:
    """Check that the files have all live values, no deleted one, and no name without a value."""
    stored: set[float] = set()
    for cells, names in weeks.files().values():
        stored.update(cells.values())
        assert names == {name for cell in cells for name in (cell.device, cell.measurement)}
    assert stored >= set(weeks.live.values())
    assert not stored & weeks.deleted


@own_and_shared
@pytest.mark.parametrize("is_requested", [False, True], ids=["waiting", "FULL MERGE"])
@pytest.mark.parametrize(("device", "measurement", "pattern"), [("typo", "a", r"typo\..*"), ("d0", "z", r".*\.z")])
def test_removing_a_mistake_leaves_the_other_files_alone(
    device: str, measurement: str, pattern: str, is_requested: bool, shared: bool
) -> None:
    weeks = history(shared=shared)
    before = weeks.files()
    weeks.write([device], [measurement], [len(WEEKS)], [0])
    flush(weeks.store)
    weeks.delete(pattern)
    flush(weeks.store)
    if is_requested:
        weeks.store.compaction.request_merge(MergeRequest.FULL)
    weeks.settle()
    assert weeks.store.compaction.pending_merges() == []
    for _ in range(2):
        assert weeks.files() == before
        assert not any(map(weeks.store.tombstones_of, weeks.store.shards()))
        weeks.restart()
        assert weeks.settle() == []


@own_and_shared
@pytest.mark.parametrize("seed", range(6))
def test_random_deletions_rewrite_exactly_the_files_that_they_match(seed: int, shared: bool) -> None:
    with tiny_pages() if seed % 2 else nullcontext():
        weeks = Weeks(seed, shared=shared)
        for _ in range(3):
            weeks.write_at_random()
            flush(weeks.store)
        weeks.settle()
        for _ in range(8):
            before = weeks.files()
            for _ in range(weeks.rng.choice([1, 1, 2])):
                weeks.delete_at_random()
            if weeks.rng.random() < 0.5:
                flush(weeks.store)
            weeks.settle()
            check_erased(weeks)
            unmatched = {path for path, (cells, _) in before.items() if weeks.deleted.isdisjoint(cells.values())}
            # A small shard with a file to itself moves to a shared one as soon as a deletion has left another such.
            alone = {path for path, (cells, _) in before.items() if len({cell.time // WEEK for cell in cells}) == 1}
            assert unmatched - (alone if shared else set()) <= before.keys() & weeks.files().keys() <= unmatched


@own_and_shared
@pytest.mark.parametrize("seed", range(4))
def test_deleted_values_leave_all_files_after_a_random_history(seed: int, shared: bool) -> None:
    weeks = Weeks(seed, shared=shared)
    for _ in range(3):
        for _ in range(4):
            weeks.change_at_random()
            flush(weeks.store)
        weeks.restart()
        weeks.settle()
        check_erased(weeks)


def test_overwritten_value_counts_as_a_match() -> None:
    weeks = history(shared=False, count=1)
    weeks.write(["d0"], "a", [0], [2])
    flush(weeks.store)
    weeks.delete(r"d0\.a", 2, 2)
    weeks.settle()
    check_erased(weeks)


def test_shards_of_the_shared_manifest_are_recorded_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "CHECKED_SHARDS_MAX", 20)

    def disk_calls(count: int) -> int:
        weeks = history(shared=True, count=count)
        weeks.delete("none")
        before = weeks.disk.calls
        assert list(map(type, weeks.settle())) == [DeletionCheck] * -(-count // 20)
        return weeks.disk.calls - before

    assert disk_calls(40) == 2 * disk_calls(2)


def test_file_of_an_earlier_version_is_rewritten_without_a_match() -> None:
    weeks = Weeks(shared=False)
    weeks.write(["d0"], "a", [0])
    with old_files(OldFormat.drawn(1)):
        flush(weeks.store)
    before = weeks.files()
    weeks.delete("none")
    weeks.settle()
    assert weeks.files().keys().isdisjoint(before)
    check_erased(weeks)


@own_and_shared
def test_failed_manifest_change_is_repeated(shared: bool) -> None:
    weeks = history(shared=shared)
    before = weeks.files()
    weeks.delete("none")
    flush(weeks.store)
    weeks.disk.inject("sync", skip=2)
    with pytest.raises(SystemFault):
        weeks.settle()
    assert any(map(weeks.store.tombstones_of, weeks.store.shards()))
    weeks.settle()
    weeks.restart()
    assert not any(map(weeks.store.tombstones_of, weeks.store.shards()))
    assert weeks.files() == before


def test_check_names_the_shard_whose_file_is_corrupt() -> None:
    weeks = history(shared=False)
    weeks.restart()
    weeks.disk.flip(weeks.store.files_of(ShardId(1, 3))[0].path, 20)
    weeks.delete("none")
    weeks.store.compaction.request_merge(MergeRequest.FULL)
    check = weeks.store.compaction.pick()
    assert isinstance(check, DeletionCheck)
    with pytest.raises(CorruptData):
        check.run()
    check.finish()
    assert [check.shard] == list(weeks.store.corrupt) == [ShardId(1, 3)]
    assert weeks.store.idle
