"""A statement without a handler fails and changes nothing. A table statement without declarations has the safe ones."""

import asyncio
import logging
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.errors import READ_ONLY_MESSAGE, CallerError, UnhandledStatement
from iotdb_cluster.coordinator import assembly, table_statements, tree_statements
from iotdb_cluster.coordinator.lines import influx_statements
from iotdb_cluster.coordinator.tables.statement_handlers import AuditDetails, StatementHandler, StatementHandlers
from iotdb_cluster.meta import MetaState
from iotdb_cluster.server.postgres.executor import SessionExecutor
from iotdb_cluster.sql.ast import show
from iotdb_cluster.sql.ast import statements as tree
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.line_protocol.influxql import InfluxStatement
from iotdb_cluster.tables.link_statements import LinkChange
from iotdb_cluster.tables.secret_statements import AccountChange
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.statement_kinds import table_statement_kinds

TABLE = ObjectName("plant", "m")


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
        sql("CREATE USER anna 'opensesame'")
        sql("GRANT ALL TO USER anna")
        yield trial


@pytest.mark.parametrize(
    "statement",
    [
        st.TableStatement(),
        st.DirectStatement(),
        st.ReadOnlyStatement(),
        st.StatementOnTable(TABLE),
        st.KeptMessagesStatement(None, "#"),
        LinkChange(),
        AccountChange(("anna",)),
    ],
    ids=lambda statement: type(statement).__name__,
)
def test_a_table_statement_without_a_handler_fails(trial: Trial, statement: st.TableStatement) -> None:
    with (
        patch.object(table_statements, "parse_statement", return_value=statement),
        pytest.raises(UnhandledStatement, match=type(statement).__name__),
    ):
        SqlSession(trial)("CHECKPOINT")


def test_every_table_statement_declares_its_privilege() -> None:
    guarded = [kind for kind in table_statement_kinds() if not issubclass(kind, st.DirectStatement)]
    assert not [kind for kind in guarded if kind.authorize is st.TableStatement.authorize]
    assert not [kind for kind in guarded if issubclass(kind, st.StatementOnTable) and kind.privilege is None]


@pytest.mark.parametrize("statement", [st.TableStatement(), st.StatementOnTable(TABLE)])
def test_a_table_statement_without_declarations_is_audited_and_restricted(
    trial: Trial, caplog: pytest.LogCaptureFixture, statement: st.TableStatement
) -> None:
    caplog.set_level(logging.INFO, "iotdb_cluster.audit")
    run = AsyncMock(return_value=None)
    with (
        patch.object(table_statements, "parse_statement", return_value=statement),
        patch.object(StatementHandlers, "find", return_value=StatementHandler(run, lambda *_: AuditDetails())),
    ):
        with pytest.raises(CallerError, match="only the administrator"):
            SqlSession(trial, user="anna")("CHECKPOINT")
        for mode, message in ("read_only", READ_ONLY_MESSAGE), ("excludes_writers", "a restore is incomplete"):
            with patch.object(MetaState, mode, True), pytest.raises(CallerError, match=message):
                SqlSession(trial)("CHECKPOINT")
        run.assert_not_called()
        SqlSession(trial)("CHECKPOINT")
    run.assert_awaited_once()
    records = [vars(record)["facts"] for record in caplog.records if record.name == "iotdb_cluster.audit"]
    assert [(facts["user"], facts["operation"]) for facts in records] == [
        (user, type(statement).__name__) for user in ("anna", "root")
    ]


@pytest.mark.parametrize("statement", [tree.Statement(), tree.ListUsers.__base__(), show.ShowSystem.__base__()])
def test_a_tree_statement_without_a_handler_fails(trial: Trial, statement: tree.Statement) -> None:
    with (
        patch.object(tree_statements, "parse", return_value=statement),
        pytest.raises(CallerError, match=r"no handler|not supported"),
    ):
        SqlSession(trial, tables=False)("CHECKPOINT")


def test_an_influx_statement_without_a_handler_fails(trial: Trial, create_executors: MagicMock) -> None:
    influx = create_executors.call_args.kwargs["influx"]
    parsed = [InfluxStatement("alter", "plant", "", None)]
    with patch.object(influx_statements, "parse_influxql", return_value=parsed), pytest.raises(UnhandledStatement):
        trial.run(influx.execute(SqlSession(trial).session, "", "plant"))
    assert trial.state().tables.database("plant") is not None


def test_a_command_of_the_postgres_port_without_a_handler_fails() -> None:
    executor = SessionExecutor(*(MagicMock() for _ in range(6)))
    portal = SimpleNamespace(statement=SimpleNamespace(command=object()), result=None)
    with pytest.raises(UnhandledStatement):
        asyncio.run(executor.start(portal, None))
