"""The change trackers of materialized views record every change, within their size limits."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.time_ranges import ALL_TIME, covers, unite
from iotdb_cluster.data.change_tracking import (
    DEVICE_CHARS_MAX,
    ChangeTracker,
    ChangeTrackers,
    ClaimChanges,
    ReleaseChanges,
    TrackedSource,
)
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.data.changes import (
    RangeDeleted,
)

SOURCE_ID, VIEW_ID = 5, 7
SOURCE = TrackedSource((SOURCE_ID,), ("1",), 10, 3, "")


def rows_at(times: list[int]) -> list[Tablet]:
    return [Tablet("root.a.d", client_shape((), ()), np.array(times, np.int64), [])]


def tracking() -> ChangeTrackers:
    trackers = ChangeTrackers()
    trackers.claim(VIEW_ID, ClaimChanges(SOURCE), RequestId(1, 1, 1, 1), ())
    return trackers


@given(st.lists(st.lists(st.integers(-50, 50) | st.sampled_from([INT64_MIN, INT64_MAX]), max_size=8), max_size=3))
def test_exactly_the_windows_with_rows_are_recorded(blocks: list[list[int]]) -> None:
    tracker = ChangeTracker(SOURCE)
    for times in blocks:
        tracker.add_rows(rows_at(times))
    starts = [time - (time - 3) % 10 for times in blocks for time in times]
    assert tracker.pending == unite([((max(INT64_MIN, start), min(INT64_MAX, start + 9)),) for start in starts])


def test_tracker_becomes_coarser_instead_of_growing() -> None:
    tracker, times = ChangeTracker(SOURCE), [number**2 for number in range(3_000)]
    for offset in range(3):
        tracker.add_rows(rows_at(times[offset::3]))
    assert len(tracker.pending) <= RANGES_MAX
    assert all(covers(tracker.pending, time, time) for time in times)
    tracker.add_devices(f"{number:100}" for number in range(DEVICE_CHARS_MAX // 99))
    assert (tracker.pending, tracker.pending_devices) == (ALL_TIME, ())


def test_delayed_release_does_not_affect_a_later_claim() -> None:
    trackers = tracking()
    trackers.record(SOURCE_ID, RangeDeleted((), 0, 9))
    trackers.claim(VIEW_ID, ClaimChanges(SOURCE), RequestId(2, 1, 1, 1), ())
    trackers.release(VIEW_ID, ReleaseChanges((1, 1, 1), ALL_TIME, ()))
    assert trackers.by_view[VIEW_ID].claimed == ((0, 9),)


def test_move_between_a_tracked_and_an_untracked_group_invalidates_all_windows() -> None:
    for target, source in ((tracking(), ChangeTrackers()), (ChangeTrackers(), tracking())):
        target.adopt(source, [SOURCE_ID], [SOURCE_ID])
        assert ALL_TIME in (target.by_view[VIEW_ID].pending, target.by_view[VIEW_ID].claimed)
