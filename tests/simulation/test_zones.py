"""A cluster in three zones forms, grows and loses a zone; `make sim-zones` does the same with 48 nodes."""

from __future__ import annotations

import pytest

from tests.simulator.zone_loss import run_zone_loss

pytestmark = pytest.mark.slow


def test_a_cluster_forms_grows_and_loses_a_zone() -> None:
    result = run_zone_loss(1, nodes=6)
    assert (result.nodes, result.acknowledged > 20, result.crashes >= 2) == (8, True, True)
