from collections.abc import Iterator

import pytest

from tests.coordinator.views.support import WEEK, create_meters
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK) as single_node:
        yield single_node


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return create_meters(trial)
