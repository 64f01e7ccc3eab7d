"""Fixtures for the tests of simulated clusters."""

from collections.abc import Iterator

import pytest

from tests.simulator.swarm import cheap_passwords


@pytest.fixture(scope="module", autouse=True)
def fast_logins() -> Iterator[None]:
    """Hash passwords cheaply. Every simulated node start needs a hash, and `tests/auth` covers the real cost."""
    with cheap_passwords():
        yield
