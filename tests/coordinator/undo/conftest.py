from collections.abc import Iterator

import pytest

from tests.coordinator.undo.support import create_meters
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as cluster:
        yield cluster


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return create_meters(trial)
