"""Membership changes finish on slow disks, and report how long they will take; whole nodes in the simulation."""

from __future__ import annotations

import pytest
from msgspec import convert

from iotdb_cluster.cli.client.change_progress import format_work_left
from iotdb_cluster.cluster.slot_moves import source as move_source
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.nodetool import Migration
from tests.simulator.nodes import PARTITION_MS, node_name
from tests.support.simulated_cluster import Trial


def fill(trial: Trial, partitions: int) -> None:
    client = trial.client(1)
    for partition in range(partitions):
        trial.run(trial.written.insert(client, "root.db.d.s", partition * PARTITION_MS, 1.5))
    trial.execute("FLUSH")


def begin_join(trial: Trial) -> None:
    trial.numbers.append(len(trial.numbers) + 1)
    trial.add(trial.numbers[-1])
    trial.until(lambda: trial.state().change is not None)


@pytest.mark.slow
@pytest.mark.parametrize(("replication", "first_ms"), [(2, 5_000), (1, 500)])
def test_join_finishes_on_slow_disks(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, replication: int, first_ms: int
) -> None:
    """Fences last about two seconds. Moves are only cancelled until the timeout has grown beyond that."""
    monkeypatch.setattr(move_source, "FENCE_MS_FIRST", first_ms)
    with Trial(1, nodes=2, replication=replication) as trial:
        fill(trial, 12)
        begin_join(trial)
        for number in trial.numbers:
            trial.simulation.set_pace(node_name(number), (100, 150))
        trial.until(lambda: trial.state().change is None, 180_000)
        assert caplog.text.count("cancelling") in ({0} if first_ms == 5_000 else range(2, 9))
        for number in trial.numbers:
            trial.simulation.set_pace(node_name(number), None)
        trial.verify()


@pytest.mark.slow
def test_join_reports_the_time_that_it_still_takes() -> None:
    with Trial(1, nodes=2, replication=1, migration_bytes_per_s=800, shared_shards_min=1_000) as trial:
        fill(trial, 180)
        begin_join(trial)
        reports = []
        while (status := trial.send_command(2, "migration"))["change"]:
            reports.append((trial.simulation.now_ms, status))
            trial.simulation.run_until(1_000)
        assert len(reports) > 8
        halfway_ms, halfway = reports[len(reports) // 2]
        assert halfway["left_s"] == pytest.approx((trial.simulation.now_ms - halfway_ms) / 1000, rel=0.5)
        assert max(report["slots_left"] for _, report in reports) == 3_333
        assert (status["bytes_left"], status["left_s"]) == (None, None)


@pytest.mark.parametrize(("left_s", "text"), [(0.2, "1 s"), (610, "11 min"), (7_190, "2 h 0 min")])
def test_progress_line_has_the_time_remaining(left_s: float, text: str) -> None:
    older = {"nodes": [], "replication": 3, "change": None, "slots_left": 1}
    estimate = {"slots_left": 7, "bytes_left": 1_500 * MIB, "bytes_per_s": 2 * MIB, "left_s": left_s}
    status = convert(older | estimate, Migration)
    assert format_work_left(status) == f"7 slots left, 1,500.0 MiB to copy at 2.0 MiB/s, about {text} remaining"
    assert format_work_left(convert(older, Migration)) == "1 slot left"
