"""A definition is acknowledged only when a node that lags by less than a second has it too.

Writes and MQTT messages use a node's meta state without a barrier.
"""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from iotdb_cluster.meta import MetaState
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

HOURLY = "SELECT date_bin(1h, time) AS time, count(v) AS n FROM m GROUP BY 1"
LAG_MS = 150


def table(name: str, part: Callable[[Any], Any] = bool) -> Callable[[MetaState], Any]:
    return lambda state: part(state.tables.get("plant", name))


# Each statement follows the earlier ones. The function returns what it changes.
CHANGES = {
    f"CREATE MATERIALIZED VIEW hourly AS {HOURLY}": table("hourly"),
    "ALTER MATERIALIZED VIEW hourly FREEZE BEFORE 3600000": table(
        "hourly", lambda view: view.derivation.expired_before
    ),
    "CREATE VIEW saved AS SELECT v FROM n": table("saved"),
    "ALTER TABLE n ALTER COLUMN v SET DATA TYPE INT64": table("saved", lambda view: view.columns),
    "CREATE MQTT RULE rule TOPIC 'a/{k}' INTO plant.m": lambda state: len(state.mqtt_rules.all()),
    "DROP MQTT RULE rule": lambda state: len(state.mqtt_rules.all()),
    "CREATE SITE north USER gateway INTO DATABASE plant": lambda state: bool(state.sites),
    "DROP SITE north": lambda state: bool(state.sites),
}


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1) as cluster:
        yield cluster


def test_a_slow_node_has_each_acknowledged_definition(trial: Trial) -> None:
    leader = trial.leader(0)
    slow = leader % 3 + 1
    sql = SqlSession(trial, leader)
    for statement in ("CREATE DATABASE plant", "CREATE TABLE m (k TAG, v INT32)", "CREATE TABLE n (k TAG, v INT32)"):
        sql(statement)
    sql("CREATE USER gateway 'secret12'")
    trial.simulation.network.slow_link(f"node{leader}", f"node{slow}", (LAG_MS, LAG_MS))
    for statement, changed in CHANGES.items():
        before = changed(trial.state())
        sql(statement)
        assert before != changed(trial.nodes[slow].context.meta.state) == changed(trial.state()), statement
