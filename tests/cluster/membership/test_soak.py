"""The fixed sequence of joins and removals in `soak.py`, on real processes under load."""

import pytest

from tests.cluster.membership import soak as membership
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

STALL_S_MAX = 15.0  # generous for a busy test machine; `make soak-membership` checks the real limit


@pytest.mark.parametrize("cluster", [pytest.param({"nodes": 3, "replication": 3}, id="3-replicas")], indirect=True)
def test_joins_and_removals_under_load_cause_no_lost_writes_or_stale_reads(cluster: Processes) -> None:
    soak = membership.Soak(cluster, seed=1)
    soak.begin()
    soak.script()
    soak.end()
    figures = soak.verify(STALL_S_MAX)
    print(figures)
    assert figures["problems"] == 0, "\n".join(figures["examples"])
    assert figures["points"] > 1_000
