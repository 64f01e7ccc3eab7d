"""A change that one node has acknowledged is visible through a node whose meta replica lags."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.simulator.nodes import node_name
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

LAGS_MS = (5, 20, 80)


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1) as running:
        yield running


def sessions(trial: Trial, lag_ms: int, *, tables: bool) -> tuple[SqlSession, SqlSession]:
    """Return a session on the meta leader, and one on a node that receives its messages late."""
    leader = trial.leader(0)
    lagging = leader % 3 + 1
    trial.simulation.network.slow_link(node_name(leader), node_name(lagging), (lag_ms, lag_ms))
    return SqlSession(trial, leader, tables=tables), SqlSession(trial, lagging, tables=tables)


@pytest.mark.parametrize("lag_ms", LAGS_MS)
def test_dropped_database_is_created_again_by_an_insert(trial: Trial, lag_ms: int) -> None:
    leader, lagging = sessions(trial, lag_ms, tables=False)
    lagging("INSERT INTO root.again.d(time, s) VALUES (1, 1.0)")
    leader("DROP DATABASE root.again")
    lagging("INSERT INTO root.again.d(time, s) VALUES (2, 2.0)")
    assert leader("SELECT s FROM root.again.d") == [(2.0,)]


@pytest.mark.parametrize("lag_ms", LAGS_MS)
def test_replaced_table_accepts_rows_of_its_new_type(trial: Trial, lag_ms: int) -> None:
    leader, lagging = sessions(trial, lag_ms, tables=True)
    leader("CREATE DATABASE plant")
    leader("CREATE TABLE t (v INT32 FIELD)")
    lagging("INSERT INTO t(time, v) VALUES (1, 1)")
    leader("DROP TABLE t")
    leader("CREATE TABLE t (v TEXT FIELD)")
    lagging("INSERT INTO t(time, v) VALUES (2, 'two')")
    assert leader("SELECT v FROM t") == [("two",)]
    lagging("DROP DATABASE plant")
