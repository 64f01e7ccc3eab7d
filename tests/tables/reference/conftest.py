"""A node with an undated and a dated reference table, in a database that has a TTL."""

from collections.abc import Iterator

import pytest

from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        yield trial


@pytest.fixture
def sql(trial: Trial) -> Iterator[SqlSession]:
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant WITH (ttl=30d)")
    sql("CREATE REFERENCE TABLE turbines (turbine TAG, model STRING, rated DOUBLE)")
    sql("CREATE REFERENCE TABLE terms (since TIME, turbine TAG, owner STRING, price DOUBLE)")
    yield sql
    sql("DROP DATABASE plant")
