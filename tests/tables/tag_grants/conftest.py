"""Two simulated nodes with cold rooms on three sites, and the customers `acme` and `bolt` without privileges."""

from collections.abc import Iterator

import pytest

from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import create_rooms


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1) as trial:
        for text in ("USER acme 'secret'", "USER bolt 'secret'", "ROLE staff"):
            SqlSession(trial)(f"CREATE {text}")
        for user in ("acme", "bolt"):
            SqlSession(trial)(f"GRANT ROLE staff TO {user}")
        yield trial


@pytest.fixture
def root(trial: Trial) -> Iterator[SqlSession]:
    yield (root := create_rooms(trial))
    for holder in ("USER acme", "USER bolt", "ROLE staff"):
        root(f"REVOKE ALL ON ANY FROM {holder} CASCADE")
    root("DROP DATABASE plant")
    assert "tag_grants" not in trial.state().auth.dump()


@pytest.fixture
def acme(trial: Trial) -> SqlSession:
    return SqlSession(trial, user="acme")


@pytest.fixture
def bolt(trial: Trial) -> SqlSession:
    return SqlSession(trial, user="bolt")
