"""Work on the event loop is limited by the CPU time of each step."""

from types import SimpleNamespace

import pytest

from iotdb_cluster.runtime import cancellation
from iotdb_cluster.runtime.cancellation import Abandoned, InlineWork, interruption_point


@pytest.fixture
def spend(monkeypatch):
    """A function that advances the clocks and then passes an interruption point."""
    elapsed_ms = {"wall": 0, "cpu": 0}
    clocks = SimpleNamespace(perf_counter=lambda: elapsed_ms["wall"] / 1e3, thread_time=lambda: elapsed_ms["cpu"] / 1e3)
    monkeypatch.setattr(cancellation, "time", clocks)

    def advance(cpu_ms, waiting_ms=0):
        elapsed_ms["cpu"] += cpu_ms
        elapsed_ms["wall"] += cpu_ms + waiting_ms
        interruption_point()

    return advance


def test_waiting_for_other_threads_does_not_count(spend):
    work = InlineWork(6)
    work.run(spend, 0, 50)
    work.run(spend, 5)
    with pytest.raises(Abandoned):
        work.run(spend, 2)
