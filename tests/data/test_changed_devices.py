"""Trackers record every changed device and time, and become coarser step by step instead of growing."""

import json
import random
from collections.abc import Sequence

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, client_shape
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.time_ranges import covers
from iotdb_cluster.data import changed_devices
from iotdb_cluster.data.change_tracking import ChangeTrackers, ClaimChanges, ReleaseChanges, TrackedSource
from iotdb_cluster.data.changes import RangeDeleted
from iotdb_cluster.schema import PathPattern, split_path
from tests.simulator.thresholds import preset, use_thresholds

SOURCE_ID, VIEW_ID = 5, 7
SOURCE = TrackedSource((SOURCE_ID,), (), 1_000, 0, "")


def claim(trackers: ChangeTrackers, step: int = 10) -> ChangeTrackers:
    trackers.claim(VIEW_ID, ClaimChanges(SOURCE, step), RequestId(1, 1, 1, 1), ())
    return trackers


def write(trackers: ChangeTrackers, rows: Sequence[tuple[str, int]]) -> None:
    names, times = zip(*rows, strict=True)
    trackers.by_view[VIEW_ID].add_rows([Tablet(Devices(list(names)), client_shape((), ()), np.array(times), [])])


def is_claimed(trackers: ChangeTrackers, device: str, time: int) -> bool:
    tracker = trackers.by_view[VIEW_ID]
    changes = [change for change in tracker.detail.claimed if covers(change.times, time, time)]
    patterns = (PathPattern.parse(selector) for change in changes for selector in change.selectors)
    return covers(tracker.claimed, time, time) or any(pattern.matches(split_path(device)) for pattern in patterns)


@pytest.mark.parametrize("seed", range(30))
def test_no_change_is_lost_and_replicas_agree(seed: int) -> None:
    rng = random.Random(seed)
    sites = ["root.a.s1", 'root.a."s.2"'][: 1 + seed % 2]
    devices = [site + line + unit for site in sites for line in ("", ".l1", ".l2") for unit in ("", ".u", '."u.2"')]
    times = [INT64_MIN, INT64_MAX, *rng.sample(range(-9_000, 9_000), 40)]
    limits = {
        key: value for key, value in preset("tiny_views").items() if key.startswith("data") and rng.random() < 0.7
    }
    with use_thresholds(limits):
        running, restarted = claim(ChangeTrackers()), claim(ChangeTrackers())
        expected: list[tuple[str, int]] = []
        for _ in range(8):
            for _ in range(rng.randrange(1, 5)):
                moments = rng.sample(times, rng.choice((1, 6)))
                rows = [(rng.choice(devices), rng.choice(moments)) for _ in range(rng.choice((1, 3, 20)))]
                expected += rows
                restarted = ChangeTrackers.from_json(json.loads(json.dumps(restarted.to_json())))
                write(running, rows)
                write(restarted, rows)
            assert claim(running).to_json() == claim(restarted).to_json()
            assert all(is_claimed(running, *row) for row in expected)
            changes = running.by_view[VIEW_ID].detail.claimed
            assert len(changes) <= changed_devices.CHANGES_MAX
            assert sum(len(name) for item in changes for name in item.selectors) <= changed_devices.SELECTOR_CHARS_MAX

            low, high = sorted(rng.sample(times, 2))
            expected = [row for row in expected if not low <= row[1] <= high]
            for trackers in (running, restarted):
                trackers.release(VIEW_ID, ReleaseChanges((1, 1, 1), ((low, high),), ()))


def test_late_device_stays_apart_from_the_fleet_in_its_block() -> None:
    trackers = claim(ChangeTrackers())
    fleet = [(f"root.a.s{number % 100}.m{number}", 5_803 + number % 40) for number in range(20_000)]
    write(trackers, [*fleet, *(("root.a.s7.m7", time) for time in range(100, 5_800, 5))])
    assert claim(trackers).by_view[VIEW_ID].claimed == ((5_800, 5_999),)
    assert is_claimed(trackers, "root.a.s7.m7", 100)
    assert not is_claimed(trackers, "root.a.s8.m8", 5_799)


def test_a_very_large_block_counts_as_all_devices_at_its_times() -> None:
    trackers = claim(ChangeTrackers())
    write(trackers, [(f"root.db.t.s.d{number}", 5_000) for number in range(changed_devices.BLOCK_DEVICES_MAX + 1)])
    claim(trackers)
    assert is_claimed(trackers, "root.db.t.other.d", 5_000)
    assert not is_claimed(trackers, "root.db.t.s.d1", 0)


def test_backlog_of_a_large_site_concerns_no_other_site() -> None:
    trackers = claim(ChangeTrackers())
    for time in (0, 0, 3_000):
        write(trackers, [(f"root.a.s1.m{number}", time) for number in range(20_000)])
    assert is_claimed(claim(trackers), "root.a.s1.m5", 3_000)
    assert not is_claimed(trackers, "root.a.s2.m5", 0)


@pytest.mark.parametrize("pattern", ["root.a.*.m1.*", "root.a.s*.m1.kw", "root.a.s1.m1", "root.*", "root"])
def test_delete_selects_the_devices_of_its_series(pattern: str) -> None:
    trackers = claim(ChangeTrackers())
    trackers.record(SOURCE_ID, RangeDeleted([PathPattern.parse(pattern)], 3, 4))
    assert is_claimed(claim(trackers), "root.a.s1.m1", 4)
    assert is_claimed(trackers, "root.a.s2.m2", 4) == ("m1" not in pattern)


def test_move_takes_along_the_changes_of_all_and_of_some_devices() -> None:
    source, target = claim(ChangeTrackers(), step=0), claim(ChangeTrackers(), step=0)
    write(source, [("root.a.d", 0)])
    assert "detail" not in json.dumps(source.to_json())
    write(claim(source), [("root.a.d", 2_000)])
    write(claim(source), [("root.a.d", 4_000)])
    source.by_view[VIEW_ID].add_ranges(((6_000, 6_000),))
    target.adopt(source, [SOURCE_ID], [SOURCE_ID])
    claim(target)
    assert [time for time in range(0, 9_000, 1_000) if is_claimed(target, "root.a.d", time)] == [0, 2_000, 4_000, 6_000]
