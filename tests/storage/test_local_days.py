"""Segments also end at the midnights of one zone. The expected days come from converting times one by one."""

from __future__ import annotations

from datetime import UTC, datetime, tzinfo
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.zone_rules import region_names
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.storage import MergeRequest, statistics_disabled
from iotdb_cluster.storage.chunk.summary_writer import SummaryWriter, segment_offsets
from tests.storage import store_model
from tests.storage.test_summaries import DAY, MINUTE, Plant

# A zone, and a day shortly before something unusual happens in it.
CASES = [
    ("Europe/Berlin", "2025-03-28"),
    ("Europe/London", "2025-10-24"),  # becomes equal to UTC
    ("America/Santiago", "2024-09-06"),  # skips a midnight
    ("America/Santiago", "2025-04-04"),  # repeats the hour before midnight
    ("America/Havana", "2024-11-01"),  # repeats a midnight
    ("Australia/Lord_Howe", "2025-04-04"),  # moves by half an hour
    ("Pacific/Apia", "2011-12-28"),  # skips a day
    ("Asia/Kathmandu", "2025-01-30"),
    ("-03:30", "1969-12-30"),
]


def start_s(day: str) -> int:
    return int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp())


def date_changes(times_s: np.ndarray, zone: tzinfo) -> list[int]:
    """Return the positions of the times that have another local date than the one before."""
    dates = [datetime.fromtimestamp(time_s, zone).date() for time_s in times_s.tolist()]
    return [row for row in range(1, len(dates)) if dates[row] != dates[row - 1]]


def days_of(plant: Plant, zone: tzinfo) -> tuple[np.ndarray, np.ndarray]:
    quarters = np.arange((plant.times.min() // DAY - 2) * DAY, plant.times.max() + 2 * DAY, 15 * MINUTE)
    edges = quarters[date_changes(quarters // 1_000, zone)]
    return edges[:-1], edges[1:] - 1


def meters(zone: tzinfo, day: str, devices: int = 40) -> Plant:
    plant = Plant(devices, ticks=672, interval=15 * MINUTE)
    plant.times[::2] -= plant.times[::2] % (15 * MINUTE)  # these have a row exactly at midnight
    plant.times += 1_000 * start_s(day)
    plant.store.summary_zone = zone
    return plant


def test_midnights_are_the_only_further_cuts() -> None:
    rng = np.random.default_rng(1)
    drawn = [(str(name), f"{rng.integers(2012, 2060)}-03-27") for name in rng.choice(sorted(region_names()), 30)]
    for name, day in CASES + drawn:
        zone = zone_info(name)
        ticks_per_second = int(rng.choice([10**3, 10**6, 10**9]))
        intervals_s = rng.permutation([10, 30, 300, 900, 7_200]).tolist()
        devices = [start_s(day) + 900 * rng.integers(96) + np.arange(1_000) * step for step in intervals_s]
        arguments = np.concatenate(devices) * ticks_per_second, np.full(len(devices), 1_000), 60, ticks_per_second

        expected = set(segment_offsets(*arguments).tolist())
        for number, times_s in enumerate(devices):
            if intervals_s[number] <= 900:  # the slowest device has too few rows for segments
                expected.update(1_000 * number + row for row in date_changes(times_s, zone))
        assert segment_offsets(*arguments, zone).tolist() == sorted(expected), (name, day)


@pytest.mark.parametrize("ticks_per_second", [10**3, 10**9])
def test_times_at_the_ends_of_the_calendar_and_of_int64_are_accepted(ticks_per_second: int) -> None:
    firsts = [INT64_MIN, 1_000 * start_s("0001-01-02") + 1, 1_000 * start_s("9999-12-30") + 1, INT64_MAX - 199]
    times = np.concatenate([first + np.arange(200) for first in firsts])
    for name in ("Pacific/Kiritimati", "America/Adak"):
        offsets = segment_offsets(times, np.full(4, 200), 90, ticks_per_second, zone_info(name))
        assert offsets.tolist() == [0, 200, 400, 600, 800]


@pytest.mark.parametrize(("name", "day"), CASES)
def test_local_and_utc_days_read_no_pages(name: str, day: str) -> None:
    zone = zone_info(name)
    plant = meters(zone, day).write()
    assert plant.check(days_of(plant, zone)) == plant.check(days_of(plant, UTC)) == 0
    with statistics_disabled():
        assert plant.check(days_of(plant, zone)) > 0


def test_a_merge_in_another_zone_mixes_copied_and_new_segments() -> None:
    old, new = zone_info("Europe/Berlin"), zone_info("Asia/Kolkata")
    plant = meters(old, "2025-03-28", devices=150).write()
    for zone in (old, new):
        plant.store.summary_zone = zone
        plant.write(plant.cells(1, *plant.random.integers(672, size=20)), nulls=0.2)
        plant.delete_rows(plant.cells(10, *plant.random.integers(672, size=5)))
        plant.check(days_of(plant, old))
        plant.store.compaction.request_merge(MergeRequest.FULL)
        with patch.object(SummaryWriter, "copy", autospec=True, side_effect=SummaryWriter.copy) as copy:
            assert store_model.compact(plant.store)
    assert copy.called
    assert 0 == plant.check(days_of(plant, UTC)) < plant.check(days_of(plant, old)) < plant.check(days_of(plant, new))
