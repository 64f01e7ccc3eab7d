"""Data of many devices survives slot moves, backups and restores. Also tests the checker's bounds on counts."""

import random
from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from tests.simulator.client import InsertRow
from tests.simulator.history import ClientOperation, DeleteCells, SeriesHistory, WriteCell
from tests.simulator.linearizability import count_bounds
from tests.simulator.nodes import FLEET_NODE, small_groups
from tests.storage.old_files import OldFormat, old_files
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial

DEVICES, PARTITIONS = 30, 4
WEEK_MS = SETTINGS["partition_interval_ms"]


@pytest.fixture(params=["new", "old"])
def either_format(request: pytest.FixtureRequest) -> Iterator[None]:
    """Use the simulation's thresholds. With the parameter "old", files have row groups for half of the devices."""
    mixed = OldFormat(has_row_groups=lambda device: device[-1] in "02468")
    with small_groups(), old_files(mixed) if request.param == "old" else nullcontext():
        yield


def write_ticks(trial: Trial, ticks: range) -> None:
    """Write to several partitions. Device 0 has a longer history; some rows are late or lack a cell."""
    rng = random.Random(ticks.start)
    for tick in ticks:
        rows = []
        for number in [*range(DEVICES), *[0] * 8]:
            time = rng.randrange(PARTITIONS) * WEEK_MS + rng.randint(max(0, tick - 2), tick) * 100 + len(rows)
            names = rng.choice([["a"], ["a", "b"], ["b", "c", "a"]][: 1 + number % 3])
            rows.append(InsertRow(f"root.a.{FLEET_NODE}.d{number}", time, {name: rng.random() for name in names}))
        trial.run(trial.written.insert_records(trial.client(1), rows))


def fill(trial: Trial) -> None:
    """Leave fleet data in compacted files, in flushed files with a tombstone, and in memory."""
    write_ticks(trial, range(4))
    trial.execute("FULL MERGE")
    trial.simulation.run_until(3_000)
    write_ticks(trial, range(4, 7))
    trial.execute("FLUSH")
    trial.execute(f"DELETE FROM root.a.{FLEET_NODE}.*.a WHERE time >= 200 AND time < 500")
    for series, points in trial.written.acknowledged.items():
        for time in [time for time in points if series.endswith(".a") and 200 <= time < 500]:
            del points[time]
    write_ticks(trial, range(7, 9))


@pytest.mark.slow
@pytest.mark.usefixtures("either_format")
def test_fleet_data_moves_to_a_new_node() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as trial:
        fill(trial)
        for number in (2, 3):
            trial.add(number)
            trial.numbers.append(number)
            trial.until_serving()
            while trial.send_command(1, "migration")["change"] is not None:
                trial.simulation.run_until(500)
        holders = [
            node for node in trial.numbers if any(group.data.store.shards() for group in trial.machines(node).values())
        ]
        assert len(holders) > 1
        trial.verify()
        write_ticks(trial, range(9, 11))
        trial.restart_all()
        trial.verify()


@pytest.mark.usefixtures("either_format")
def test_fleet_data_is_restored_from_a_backup() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as source:
        fill(source)
        assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup, nodes=2) as target:
        assert not run_job(target, "restore")["failure"]
        target.written = source.written
        target.verify()


@pytest.mark.parametrize(
    ("changes", "bounds"),
    [
        ([(1, 2, WriteCell(0, 1.0)), (3, 4, WriteCell(1, 2.0))], (2, 2)),
        ([(1, 2, WriteCell(0, 1.0)), (3, 4, DeleteCells(0, 1))], (0, 0)),
        ([(1, 2, DeleteCells(0, 1)), (3, 4, WriteCell(0, 1.0))], (1, 1)),
        ([(1, 4, WriteCell(0, 1.0)), (2, 3, DeleteCells(0, 1))], (0, 1)),
        ([(1, None, WriteCell(0, 1.0)), (3, 4, DeleteCells(0, 1))], (0, 1)),
        ([(1, None, DeleteCells(0, 1)), (3, 4, WriteCell(0, 1.0))], (0, 1)),
        ([(1, 2, WriteCell(0, 1.0)), (11, 12, WriteCell(1, 2.0))], (1, 2)),
        ([(1, 2, WriteCell(0, 1.0)), (21, 22, DeleteCells(0, 1)), (23, 24, WriteCell(1, 2.0))], (1, 1)),
    ],
)
def test_count_bounds_allow_for_concurrent_and_unacknowledged_operations(
    changes: list[tuple], bounds: tuple[int, int]
) -> None:
    history = SeriesHistory(2, True, [ClientOperation("client", *change) for change in changes])
    assert count_bounds(history, 10, 20) == bounds
