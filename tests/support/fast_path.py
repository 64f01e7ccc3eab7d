"""Switches the fast path for small queries on simulated nodes."""

from typing import Any

import pytest

from iotdb_cluster.runtime.cancellation import Abandoned, Work
from tests.simulator.world import SimulatedWorkers


def set_fast_path(monkeypatch: pytest.MonkeyPatch, *, works: bool) -> None:
    """Make inline work on the event loop always finish within its time budget, or never."""

    def run(_: SimulatedWorkers, work: Any) -> Any:
        if not works:
            raise Abandoned
        return Work().run(work)

    monkeypatch.setattr(SimulatedWorkers, "inline", run)
