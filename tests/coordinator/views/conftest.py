from collections.abc import Iterator

import pytest

from tests.coordinator.views.lone_node import LoneNode, dumped_catalog
from tests.coordinator.views.support import WEEK, create_meters
from tests.simulator.world import Simulation
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK) as single_node:
        yield single_node


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return create_meters(trial)


@pytest.fixture
def node() -> Iterator[LoneNode]:
    dumped_catalog()  # it needs a simulation of its own
    with Simulation(1) as simulation:
        yield LoneNode(simulation)
