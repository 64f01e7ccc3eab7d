"""Writes go on when the leader of their group is killed: the short form of `failover.py`."""

import asyncio

import pytest

from tests.cluster import failover
from tests.support.processes import Processes

pytestmark = pytest.mark.slow


def test_writes_resume_after_their_group_leader_is_killed(cluster: Processes) -> None:
    figures = asyncio.run(failover.run(cluster, trials=2, pause_s=0, seed=1))
    assert figures["problems"] == 0, "\n".join(figures["examples"])
    assert figures["failovers"] >= 2
    assert figures["resumed_s"]["max"] < failover.WINDOW_S
