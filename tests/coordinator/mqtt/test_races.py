"""A message is not lost if its table or rule changes during its write or its replay."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.mqtt import empty_attributes, writer
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.write.service import WriteService
from tests.coordinator.mqtt.fleet import Fleet
from tests.support.simulated_cluster import Trial

RECREATE = "ALTER TABLE {0}.rooms DROP COLUMN a; ALTER TABLE {0}.rooms ADD COLUMN a DOUBLE"


@contextmanager
def preceded_by(fleet: Fleet, owner: Any, function: str, statement: str) -> Iterator[None]:
    """Execute statements, separated by semicolons, before the first call of a function."""
    original, pending = getattr(owner, function), statement.split(";")

    async def interleaved(*arguments: Any, **options: Any) -> Any:
        while pending:
            await fleet.sql.rows(pending.pop(0))
        return await original(*arguments, **options)

    with patch.object(owner, function, interleaved):
        yield
    assert not pending


@pytest.mark.parametrize(
    ("has_table", "owner", "function", "statement"),
    [
        (True, writer, "change_catalog", "DROP TABLE {}.rooms"),
        (True, writer, "change_catalog", "ALTER TABLE {}.rooms ADD COLUMN b DOUBLE"),
        (False, writer, "change_catalog", "CREATE TABLE {}.rooms (a DOUBLE)"),
        (False, writer, "change_catalog", "DROP DATABASE {}"),
        (True, WriteService, "write_table_rows", RECREATE),
    ],
)
def test_a_write_follows_its_table(trial: Trial, has_table: bool, owner: Any, function: str, statement: str) -> None:
    fleet = Fleet(trial, "rule")
    if not has_table:
        fleet.sql(f"DROP TABLE {fleet.table}")
    with preceded_by(fleet, owner, function, statement.format(fleet.name)):
        assert fleet.publish({"a": 0.5, "b": 1.5}, user="root") == ["stored"]
    assert fleet.rows() == [(0.5, 1.5)]


def test_a_write_during_a_rename_is_stored_once(trial: Trial) -> None:
    fleet = Fleet(trial, "lines")
    with preceded_by(fleet, WriteService, "write_table_rows", f"ALTER TABLE {fleet.table} RENAME TO halls FORCE"):
        assert fleet.publish({"a": 0.5}, user="root") == ["stored"]
    tables = [name for name, *_ in fleet.sql(f"SHOW TABLES FROM {fleet.name}")]
    assert {name: fleet.sql(f"SELECT a FROM {fleet.name}.{name}") for name in tables} == {"halls": [(0.5,)]}


def test_a_write_that_runs_out_of_attempts_or_loses_its_attributes_is_not_acknowledged(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.add_field("model", "ATTRIBUTE")
    with patch.object(AttributeWriter, "write", side_effect=OutcomeUnknown("no quorum")):
        assert fleet.publish({"a": 0.5}, {"t": 1, "a": 1.5, "model": "x"}) == ["stored", "unacknowledged"]
    drop = RECREATE.format(fleet.name)
    with patch.object(writer, "ATTEMPTS_MAX", 1), preceded_by(fleet, WriteService, "write_table_rows", drop):
        assert [fleet.publish({field: 2.5}, user="root") for field in "ab"] == [["unacknowledged"]] * 2


def test_a_message_keeps_waiting_with_the_reason_if_its_replay_is_obstructed(trial: Trial) -> None:
    fleet = Fleet(trial, "rule")
    fleet.publish({"a": 0.5, "b": "xy"})
    fleet.add_field("b", "ATTRIBUTE")
    rule = f"CREATE OR REPLACE MQTT RULE {fleet.name} TOPIC '{fleet.name}/{{site}}/{{unit}}' INTO {fleet.table}"
    for obstacle, reason in (
        (preceded_by(fleet, KeptTable, "write", f"DROP MQTT RULE {fleet.name}"), "no rule"),
        (preceded_by(fleet, KeptTable, "write", f"{rule} WITH (list='log')"), "'list'"),
        (patch.object(empty_attributes, "TABLE_ATTRIBUTE_BYTES_MAX", 1), "attributes"),
    ):
        with obstacle:
            assert fleet.replay() == (0, 1, 0)
        assert reason in fleet.waiting()[0][1]
        fleet.sql(f"{rule} WITH (time='ts')")
    with patch.object(empty_attributes, "TABLE_ATTRIBUTE_BYTES_MAX", 2):
        assert fleet.replay() == (1, 0, 0)
    assert fleet.rows() == [(0.5, "xy")]
