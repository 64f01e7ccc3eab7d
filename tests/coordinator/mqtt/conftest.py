"""The simulated node that the tests of one module share."""

from collections.abc import Iterator

import pytest

from tests.support.simulated_cluster import Trial


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        yield trial
