"""Switches the fast path for small queries on simulated nodes."""

from typing import Any

import pytest

from iotdb_cluster.runtime.cancellation import Abandoned, Work
from iotdb_cluster.simulation.world import SimulatedWorkers


def set_fast_path(monkeypatch: pytest.MonkeyPatch, *, works: bool) -> None:
    """Whether small work on the event loop always has the time that it needs, or never."""

    def run(_: SimulatedWorkers, work: Any) -> Any:
        if not works:
            raise Abandoned
        return Work().run(work)

    monkeypatch.setattr(SimulatedWorkers, "inline", run)
