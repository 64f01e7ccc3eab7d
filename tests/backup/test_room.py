"""A restore is refused at its start if it cannot fit, and only then."""

import random
from itertools import product
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup import retries
from iotdb_cluster.backup.restore.delivery import ShardDelivery
from iotdb_cluster.backup.restore.room import RestoredSize, may_fit
from tests.backup.scenario import Fleet


def test_no_data_is_refused_that_some_placement_can_hold() -> None:
    rng = random.Random(1)
    for _ in range(300):
        count = rng.randint(1, 4)
        replicas = rng.randint(1, count)
        groups = list({frozenset((first + step) % count for step in range(replicas)) for first in range(count)})
        room = {node: rng.randrange(6) for node in range(count)}
        fits = any(
            all(sum(node in group for group in placement) <= room[node] for node in room)
            for placement in product(groups, repeat=4)
        )
        if fits or replicas in (1, count):  # the check is exact in these layouts
            assert may_fit(RestoredSize(4, 4), groups, room) == fits


def test_rows_need_a_majority_and_an_unknown_node_has_room() -> None:
    groups = [frozenset((1, 2, 3))]
    assert may_fit(RestoredSize(10, 0), groups, {1: 0, 2: 10, 3: 10})
    assert not may_fit(RestoredSize(10, 0), groups, {1: 9, 2: 9, 3: 99})
    assert may_fit(RestoredSize(10, 10), groups, {1: 10, 2: 10})


def backed_up(deleted_sites: int = 0) -> tuple[Fleet, int]:
    """Return an empty cluster with a backup, and three quarters of the size of the backup's chunk files."""
    fleet = Fleet()
    fleet.write(range(8), 400)
    fleet.sql("FLUSH")
    for site in range(deleted_sites):
        fleet.delete(site)
    fleet.job("backup")
    fleet.sql("DROP DATABASE plant")
    return fleet, sum(map(len, fleet.chunk_objects().values())) * 3 // 4


@pytest.mark.parametrize("options", [{}, {"database": "plant"}, {"database": "plant", "insert_rows": True}])
def test_restore_that_cannot_fit_changes_nothing(options: dict[str, Any]) -> None:
    fleet, room_bytes = backed_up()
    with fleet:
        with patch.object(fleet.disk(1), "free_bytes", lambda _: room_bytes):
            assert "the restore needs at least" in fleet.failure("restore", **options)
        state = fleet.state()
        assert not state.restoring
        assert not state.partial_restores.pending
        assert not state.databases(hidden=True)
        fleet.job("restore", **options)
        fleet.check()


def test_deleted_rows_need_no_room() -> None:
    fleet, room_bytes = backed_up(deleted_sites=7)
    with fleet, patch.object(fleet.disk(1), "free_bytes", lambda _: room_bytes):
        fleet.job("restore", database="plant")
        fleet.check()


@pytest.mark.parametrize("options", [{}, {"database": "plant"}])
def test_restore_stops_waiting_and_resumes_with_room_for_the_rest(options: dict[str, Any]) -> None:
    fleet, room_bytes = backed_up()
    with fleet:
        with fleet.stalled((ShardDelivery, "install"), "restore", calls=6, **options):
            fleet.simulation.run_until(1_000)
            fleet.send_command(1, "cancel-job")
        with patch.object(fleet.disk(1), "free_bytes", lambda _: 0), patch.object(retries, "ROOM_WAIT_MS_MAX", 5_000):
            assert "run the restore again" in fleet.failure("restore", **options)
        with patch.object(fleet.disk(1), "free_bytes", lambda _: room_bytes):
            assert fleet.job("restore", **options)["resumed_points"]
        fleet.check()
