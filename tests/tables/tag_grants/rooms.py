"""A table in which each device has one row, whose value identifies it."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

DENIED = 803
NORTH = "ON DATABASE plant WHERE site = 'north'"
EVERY_VALUE = [1, 2, 3, 4, 5, 6]


def create_rooms(trial: Trial) -> SqlSession:
    root = SqlSession(trial)
    root("CREATE DATABASE plant")
    root("CREATE TABLE rooms (site TAG, unit TAG, model ATTRIBUTE, v DOUBLE)")
    root(
        "INSERT INTO rooms VALUES (1, 'north', 'acme', '1', 1), (1, 'north', 'bolt', '2', 2), "
        "(1, 'south', 'acme', '3', 3), (1, 'south', 'north', 'secret', 4), (1, 'east', NULL, '5', 5), "
        "(1, NULL, NULL, '6', 6)"
    )
    return root


def values(sql: SqlSession, source: str = "rooms") -> list[float]:
    return [value for (value,) in sql(f"SELECT v FROM {source} ORDER BY v")]


def refusal(sql: SqlSession, statement: str) -> str:
    with pytest.raises(CallerError) as failure:
        sql(statement)
    return failure.value.message
