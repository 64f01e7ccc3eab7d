"""Who may run each table statement, in which modes, and what the audit log records, as a session observes it.

`EXPECTED` repeats the statements' declarations on purpose: a released statement must keep its row.
"""

import logging
from collections.abc import Iterator
from typing import NamedTuple
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import (
    READ_ONLY_MESSAGE,
    CallerError,
    Status,
    UnhandledStatement,
    incomplete_restore_error,
)
from iotdb_cluster.meta import MetaState
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables.parsing.parser import parse_statement
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.statement_kinds import table_statement_kinds

AUDIT_LOGGER = "iotdb_cluster.audit"
TABLE_PRIVILEGES = frozenset({"CREATE", "DROP", "ALTER", "SELECT", "INSERT", "DELETE"})
PRIVILEGES = TABLE_PRIVILEGES | {"MAINTAIN", "MANAGE_USER", "MANAGE_ROLE"}
EVERYONE, ANY_ON_TABLE, ADMINISTRATOR = "", "any", "administrator"
WRITABLE, RESTORE, ALWAYS = (), ("restore",), ("restore", "read-only")
# A refusal is audited only if its check comes after "audit".
MODE_FIRST, AUDIT_FIRST, AUDIT_LAST = "mode audit privilege", "audit privilege mode", "privilege mode audit"


class Expected(NamedTuple):
    """A statement's behavior. It `needs` all the listed privileges, and is audited if it has an `operation`."""

    text: str
    needs: str
    modes: tuple[str, ...] = ALWAYS
    operation: str = ""
    order: str = MODE_FIRST


# Most statements name something that is missing, so that they pass their checks and then change nothing.
EXPECTED = [
    # --- sessions
    Expected("USE plant", ANY_ON_TABLE),
    Expected("SET SQL_DIALECT = table", EVERYONE),
    Expected("SHOW CURRENT_USER", EVERYONE),
    Expected("PREPARE p FROM SHOW DATABASES", EVERYONE),
    Expected("EXECUTE missing", EVERYONE),
    Expected("DEALLOCATE missing", EVERYONE),
    Expected("DROP ROLE missing", "MANAGE_ROLE", RESTORE, "DELETE_ROLE", AUDIT_LAST),
    Expected("FLUSH", "MAINTAIN", ALWAYS, "FLUSH", AUDIT_LAST),
    # --- the catalog
    Expected("SHOW DATABASES", EVERYONE),
    Expected("SHOW TABLES", ANY_ON_TABLE),
    Expected("DESCRIBE m", ANY_ON_TABLE),
    Expected("SHOW CREATE TABLE m", ANY_ON_TABLE),
    Expected("CREATE TABLE m (kw DOUBLE)", "CREATE", RESTORE, "CreateTable"),
    Expected("ALTER TABLE missing ADD COLUMN kw DOUBLE", "ALTER", RESTORE, "AddColumns"),
    Expected("DROP TABLE missing", "DROP", RESTORE, "DropTable"),
    Expected("GRANT SELECT ON m TO USER missing", ADMINISTRATOR, RESTORE, "Grant"),  # nobody has the grant option
    Expected("LIST PRIVILEGES OF USER root", "MANAGE_USER"),
    # --- rows and devices
    Expected("SELECT * FROM missing", "SELECT"),
    Expected("INSERT INTO m (time, kw) VALUES (1, 1)", "INSERT", WRITABLE, order="privilege mode"),
    Expected("UPDATE missing SET kw = 1", "INSERT", WRITABLE, "Update"),
    Expected("DELETE FROM missing", "DELETE", WRITABLE, "Delete"),
    Expected("DELETE DEVICES FROM missing", "DELETE", WRITABLE, "DeleteDevices"),
    Expected("ALTER TABLE missing FORGET CORRECTIONS", "ALTER", WRITABLE, "ForgetCorrections"),
    Expected("SHOW DEVICES FROM missing", "SELECT"),
    Expected("COUNT DEVICES FROM missing", "SELECT"),
    Expected("UNDO 999999", ADMINISTRATOR, WRITABLE, "Undo"),
    Expected("PURGE UNDO 999999", ADMINISTRATOR, WRITABLE, "PurgeUndo"),
    Expected("PURGE UNDO ON missing", ADMINISTRATOR, WRITABLE, "PurgeUndoOn"),
    Expected("SHOW UNDO", ADMINISTRATOR),
    # --- views
    Expected("CREATE VIEW v AS SELECT 1 +", "CREATE", WRITABLE, "CreateView"),
    Expected("CREATE OR REPLACE VIEW v AS SELECT 1 +", "CREATE DROP", WRITABLE, "CreateView"),
    Expected("CREATE MATERIALIZED VIEW v AS SELECT 1 +", "CREATE", WRITABLE, "CreateMaterializedView"),
    Expected("CREATE OR REPLACE MATERIALIZED VIEW v AS SELECT 1 +", "CREATE DROP", WRITABLE, "CreateMaterializedView"),
    Expected("REFRESH MATERIALIZED VIEW missing", ANY_ON_TABLE),
    Expected("REFRESH MATERIALIZED VIEW missing WHERE time < 1", "ALTER", WRITABLE, "RecomputeMaterializedView"),
    Expected("ALTER MATERIALIZED VIEW IF EXISTS missing FREEZE BEFORE 1", "ALTER", WRITABLE, "FreezeWindows"),
    Expected("ALTER MATERIALIZED VIEW IF EXISTS missing ACCEPT GAPS", "ALTER", WRITABLE, "AcceptGaps"),
    # --- alerts and receivers
    Expected("CREATE ALERT a ON m WHEN 1 +", "CREATE SELECT", WRITABLE, "CreateAlert"),
    Expected("CREATE OR REPLACE ALERT a ON m WHEN 1 +", "CREATE DROP SELECT", WRITABLE, "CreateAlert"),
    Expected("PREVIEW ALERT ON missing WHEN kw > 1", "SELECT"),
    Expected("ALTER ALERT IF EXISTS missing MUTE FOR 1h", "ALTER", WRITABLE, "MuteDevices"),
    Expected("ALTER ALERT IF EXISTS missing RETIRE WHERE k = 'a'", "ALTER", WRITABLE, "RetireDevices"),
    Expected("ALTER ALERT IF EXISTS missing RESUME", "ALTER", WRITABLE, "ResumeDevices"),
    Expected("CREATE RECEIVER r URL 'https://host/opensesame'", ADMINISTRATOR, WRITABLE, "CreateReceiver", AUDIT_FIRST),
    Expected("ALTER RECEIVER r URL 'https://host/opensesame'", ADMINISTRATOR, WRITABLE, "SetReceiverUrl", AUDIT_FIRST),
    Expected("ALTER RECEIVER missing SET (problems=true)", ADMINISTRATOR, WRITABLE, "SetReceiverOptions", AUDIT_FIRST),
    Expected("ALTER RECEIVER missing PAUSE", ADMINISTRATOR, ALWAYS, "PauseReceiver", AUDIT_FIRST),
    Expected("GRANT NOTIFY ON RECEIVER missing TO ROLE staff", ADMINISTRATOR, WRITABLE, "GrantReceiver", AUDIT_FIRST),
    Expected("TEST RECEIVER missing", EVERYONE, ALWAYS, "SendTestMessage", AUDIT_FIRST),
    Expected("DROP RECEIVER missing", ADMINISTRATOR, WRITABLE, "DropReceiver", AUDIT_FIRST),
    Expected("SHOW RECEIVERS", EVERYONE),
    # --- MQTT
    Expected("CREATE MQTT RULE IF NOT EXISTS r TOPIC 'a/{k}' INTO plant.m", "MAINTAIN", RESTORE, "CreateMqttRule"),
    Expected("DROP MQTT RULE missing", "MAINTAIN", RESTORE, "DropMqttRule"),
    Expected("PREVIEW MQTT RULE TOPIC 'a/{k}' INTO plant.m FOR 'a/1' PAYLOAD '{}'", "MAINTAIN"),
    Expected("SHOW MQTT RULES", "MAINTAIN"),
    Expected("SHOW MQTT REJECTIONS", "MAINTAIN"),
    Expected("REPLAY MQTT MESSAGES", ADMINISTRATOR, WRITABLE, "ReplayMqttMessages"),
    Expected("DISCARD MQTT MESSAGES", ADMINISTRATOR, WRITABLE, "DiscardMqttMessages"),
    # --- links and sites
    Expected(
        "CREATE LINK l FOR DATABASE missing TO 'https://center' USER edge PASSWORD 'opensesame'",
        *(ADMINISTRATOR, RESTORE, "CreateLink", AUDIT_FIRST),
    ),
    Expected("ALTER LINK missing PASSWORD 'opensesame'", ADMINISTRATOR, RESTORE, "AlterLink", AUDIT_FIRST),
    Expected("ALTER LINK missing PAUSE", ADMINISTRATOR, ALWAYS, "PauseLink", AUDIT_FIRST),
    Expected("ALTER LINK missing RESUME", ADMINISTRATOR, ALWAYS, "ResumeLink", AUDIT_FIRST),
    Expected("ALTER LINK missing OVERWRITE TABLE m", ADMINISTRATOR, RESTORE, "OverwriteTable", AUDIT_FIRST),
    Expected("ALTER LINK missing ACCEPT GAPS", ADMINISTRATOR, RESTORE, "AcceptLinkGaps", AUDIT_FIRST),
    Expected("DROP LINK missing", ADMINISTRATOR, RESTORE, "DropLink", AUDIT_FIRST),
    Expected("CREATE SITE s USER missing INTO DATABASE plant", ADMINISTRATOR, RESTORE, "CreateSite", AUDIT_FIRST),
    Expected("ALTER SITE missing ACCEPT DELETES", ADMINISTRATOR, RESTORE, "DecideDeletes", AUDIT_FIRST),
    Expected("ALTER SITE missing ACCEPT NEW EDGE", ADMINISTRATOR, RESTORE, "AcceptNewEdge", AUDIT_FIRST),
    Expected("DROP SITE missing", ADMINISTRATOR, RESTORE, "DropSite", AUDIT_FIRST),
    Expected("FLUSH LINK missing", "MAINTAIN"),
    Expected("VERIFY LINK missing", "MAINTAIN"),
    Expected("SHOW LINKS", "MAINTAIN"),
    Expected("SHOW SITES", "MAINTAIN"),
    # --- screens
    Expected("CREATE SCREEN IF NOT EXISTS s", EVERYONE, WRITABLE, "CreateScreen"),
    Expected("CREATE SCREEN s FOR USER missing", ADMINISTRATOR, WRITABLE, "CreateScreen"),
    Expected("DROP SCREEN missing FOR USER root", ADMINISTRATOR, WRITABLE, "DropScreen"),
    Expected("SHARE SCREEN missing FOR USER root", ADMINISTRATOR, WRITABLE, "ShareScreen"),
    Expected("UNSHARE SCREEN missing FOR USER root", ADMINISTRATOR, ALWAYS, "UnshareScreen"),
    Expected("ALTER SCREEN missing FOR USER root RESUME", ADMINISTRATOR, WRITABLE, "ResumeScreen"),
    Expected("ALTER SCREENS RESUME", EVERYONE, WRITABLE, "ResumeScreens"),
    Expected("SHOW SCREENS", EVERYONE),
    # --- secrets
    Expected("CREATE USERS gw1 WITH ROLE missing", "MANAGE_USER MANAGE_ROLE", RESTORE, "CreateUsers", AUDIT_LAST),
    Expected("CREATE SECRET s FOR USER missing", "MANAGE_USER", RESTORE, "CreateSecret", AUDIT_LAST),
    Expected("DROP SECRET s FOR USER missing", "MANAGE_USER", RESTORE, "DropSecret", AUDIT_LAST),
    Expected("DROP SECRET s FOR USER root", ADMINISTRATOR, RESTORE, "DropSecret", AUDIT_LAST),
    Expected("DROP PASSWORD FOR USER missing", "MANAGE_USER", RESTORE, "DropPassword", AUDIT_LAST),
    Expected("SHOW SECRETS FOR USER root", "MANAGE_USER"),
]
# The privileges of each user: exactly those of some statement, or all but one.
HELD = {
    f"user{number}": frozenset(privileges)
    for number, privileges in enumerate(
        [
            *sorted({tuple(row.needs.split()) for row in EXPECTED if row.needs not in (ANY_ON_TABLE, ADMINISTRATOR)}),
            *(PRIVILEGES - {privilege} for privilege in sorted(PRIVILEGES)),
            PRIVILEGES,
        ]
    )
}
WITHOUT_PRIVILEGES = "user0"


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        root = SqlSession(trial)
        root("CREATE DATABASE plant")
        root("CREATE TABLE m (kw DOUBLE)")
        root("CREATE ROLE staff")
        root(f"CREATE USERS {', '.join(HELD)} WITH ROLE staff")
        for user, privileges in HELD.items():
            for privilege in sorted(privileges):
                scope = "ON DATABASE plant" if privilege in TABLE_PRIVILEGES else ""
                root(f"GRANT {privilege} {scope} TO USER {user}")
        yield trial


def is_permitted(row: Expected, user: str) -> bool:
    if user == "root":
        return True
    if row.needs == ANY_ON_TABLE:
        return bool(HELD[user] & TABLE_PRIVILEGES)
    return HELD[user] >= set(row.needs.split())


def expected_outcome(row: Expected, user: str, mode: str = "") -> tuple[str, list[str]]:
    """Return the check that refuses a statement, or "", and the operations that are audited."""
    fails = {"privilege": not is_permitted(row, user), "mode": mode not in ("", *row.modes)}
    operations = []
    for step in row.order.split():
        if step == "audit":
            operations = row.operation.split()
        elif fails[step]:
            return mode if step == "mode" else step, operations
    return "", operations


def observed_outcome(trial: Trial, caplog: pytest.LogCaptureFixture, text: str, user: str) -> tuple[str, list[str]]:
    """Run a statement, and return the same as `expected_outcome`."""
    caplog.set_level(logging.INFO, AUDIT_LOGGER)
    caplog.clear()
    refusal = ""
    try:
        SqlSession(trial, user=user)(text)
    except UnhandledStatement:
        raise
    except CallerError as error:
        modes = {READ_ONLY_MESSAGE: "read-only", incomplete_restore_error().message: "restore"}
        refusal = "privilege" if error.code is Status.NO_PERMISSION else modes.get(error.message, "")
    assert "opensesame" not in caplog.text
    return refusal, [vars(record)["facts"]["operation"] for record in caplog.records if record.name == AUDIT_LOGGER]


def test_every_kind_of_statement_has_a_row() -> None:
    assert {type(parse_statement(row.text, ParseContext(), "plant")) for row in EXPECTED} == table_statement_kinds()


def test_statements_need_exactly_their_privileges(trial: Trial, caplog: pytest.LogCaptureFixture) -> None:
    cases = [(row, user) for row in EXPECTED for user in ("root", *HELD)]
    observed = {(row.text, user): observed_outcome(trial, caplog, row.text, user) for row, user in cases}
    assert observed == {(row.text, user): expected_outcome(row, user) for row, user in cases}


def test_read_only_mode_refuses_changes_in_the_order_of_their_checks(
    trial: Trial, caplog: pytest.LogCaptureFixture
) -> None:
    cases = [(row, user) for row in EXPECTED for user in ("root", WITHOUT_PRIVILEGES)]
    trial.execute("SET SYSTEM TO READONLY")
    try:
        observed = {(row.text, user): observed_outcome(trial, caplog, row.text, user) for row, user in cases}
    finally:
        trial.execute("SET SYSTEM TO WRITABLE")
    assert observed == {(row.text, user): expected_outcome(row, user, "read-only") for row, user in cases}


def test_a_restore_refuses_the_statements_that_could_disturb_it(trial: Trial, caplog: pytest.LogCaptureFixture) -> None:
    # In a real restore, the meta group refuses some commands with the same error, which would hide the node's check.
    with patch.object(MetaState, "excludes_writers", True):
        observed = {row.text: observed_outcome(trial, caplog, row.text, "root") for row in EXPECTED}
    assert observed == {row.text: expected_outcome(row, "root", "restore") for row in EXPECTED}
