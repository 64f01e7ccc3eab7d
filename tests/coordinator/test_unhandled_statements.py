"""A statement that the parser produces, but that a dispatcher has no case for, fails and changes nothing."""

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import pytest

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.errors import CallerError, UnhandledStatement
from iotdb_cluster.coordinator import assembly, table_statements, tree_statements
from iotdb_cluster.coordinator.lines import influx_statements
from iotdb_cluster.server.postgres.executor import SessionExecutor
from iotdb_cluster.sql.ast import show
from iotdb_cluster.sql.ast import statements as tree
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.line_protocol.influxql import InfluxStatement
from iotdb_cluster.tables.link_statements import LinkStatement
from iotdb_cluster.tables.secret_statements import SecretStatement
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(scope="module")
def create_executors() -> MagicMock:
    """Records the executors with which the node is assembled."""
    return MagicMock(wraps=table_statements.TableExecutors)


@pytest.fixture(scope="module")
def trial(create_executors: MagicMock) -> Iterator[Trial]:
    with patch.object(assembly, "TableExecutors", create_executors), Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (kw DOUBLE)")
        sql("CREATE MATERIALIZED VIEW v AS SELECT date_bin(1h, time), sum(kw) AS kw FROM m GROUP BY 1")
        yield trial


@pytest.mark.parametrize("statement", [st.TableStatement(), LinkStatement(), SecretStatement(("anna",))])
def test_a_table_statement_without_a_handler_fails(trial: Trial, statement: st.TableStatement) -> None:
    with (
        patch.object(table_statements, "parse_statement", return_value=statement),
        pytest.raises(UnhandledStatement, match=type(statement).__name__),
    ):
        SqlSession(trial)("CHECKPOINT")


@pytest.mark.parametrize("statement", [tree.Statement(), tree.ListUsers.__base__(), show.ShowSystem.__base__()])
def test_a_tree_statement_without_a_handler_fails(trial: Trial, statement: tree.Statement) -> None:
    with (
        patch.object(tree_statements, "parse", return_value=statement),
        pytest.raises(CallerError, match=r"no handler|not supported"),
    ):
        SqlSession(trial, tables=False)("CHECKPOINT")


def test_an_executor_does_not_take_a_new_statement_for_its_last_one(trial: Trial, create_executors: MagicMock) -> None:
    session = SqlSession(trial).session
    call = SimpleNamespace(session=session)
    statement = SimpleNamespace(table=ObjectName("plant", "v"), if_exists=False, user=None, topic_filter="#")
    executors = SimpleNamespace(**create_executors.call_args.kwargs)
    for run in (
        lambda: executors.history.alter(call, statement),
        lambda: executors.kept_messages.execute(call, statement),
        lambda: executors.mqtt.show(session, statement),
        lambda: executors.influx.execute(session, "", "plant"),
    ):
        parsed = [InfluxStatement("alter", "plant", "", None)]
        with patch.object(influx_statements, "parse_influxql", return_value=parsed), pytest.raises(UnhandledStatement):
            trial.run(run())
    assert trial.state().tables.database("plant") is not None


def test_a_command_of_the_postgres_port_without_a_handler_fails() -> None:
    executor = SessionExecutor(*(MagicMock() for _ in range(5)))
    portal = SimpleNamespace(statement=SimpleNamespace(command=object()), result=None)
    with pytest.raises(UnhandledStatement):
        asyncio.run(executor.start(portal, None))
