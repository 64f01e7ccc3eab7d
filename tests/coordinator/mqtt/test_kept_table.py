"""The table of kept messages: its privileges, quotas and format, with restarts, restores and upgrades."""

from __future__ import annotations

import asyncio
import re
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from iotdb_cluster.cluster.replicas import NodeContext, ReplicaComparison
from iotdb_cluster.cluster.transport.messages import BACKUP_IS_PINNING
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable, decode_content, encode_content
from iotdb_cluster.coordinator.mqtt.quotas import POLL_INTERVAL_S, SETTLED_MS
from tests.coordinator.mqtt.fleet import Fleet
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with, wait_for_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

KEPT = '"system/mqtt".kept_messages'
LARGE = {"a": 1.5, "b": "x" * 5_000}  # counts as about 10,500 bytes


def test_the_stored_form_of_a_message_is_unchanged() -> None:
    row = KeptRow(5, "m", {"k": "v"}, {"b": True, "i": 1, "f": 1.0, "s": "x"}, 6, 7, (8,))
    content = KeptContent(PayloadFormat.LINES, [row], "d", b"p", ["l"])
    fields = [1, [[5, "m", {"k": "v"}, {"b": True, "i": 1, "f": 1.0, "s": "x"}, 6, 7, [8]]], "d", b"p", ["l"]]
    assert msgspec.msgpack.encode(content) == msgspec.msgpack.encode(fields)
    assert repr(decode_content(encode_content(content)[0].decode())) == repr(content)


def test_no_grant_reaches_the_messages_and_no_listing_shows_their_table() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        fleet = Fleet(trial, "rule")
        root, tree = fleet.sql, SqlSession(trial, tables=False)
        listings = "SHOW DATABASES", "SELECT * FROM information_schema.columns"
        before = [*map(root, listings), tree("SHOW DATABASES")]
        fleet.publish({"b": 1.5})
        assert [*map(root, listings), tree("SHOW DATABASES")] == before

        fleet.add_user("mighty")
        root("GRANT ALL ON ANY TO USER mighty")
        tree("GRANT ALL ON root.** TO USER mighty")
        mighty = SqlSession(trial, user="mighty")
        for statement in (
            f"SELECT * FROM {KEPT}",
            f"SHOW DEVICES FROM {KEPT}",
            f"DELETE FROM {KEPT}",
            f"CREATE VIEW {fleet.name}.v AS SELECT * FROM {KEPT}",
            f"CREATE MATERIALIZED VIEW {fleet.name}.v AS SELECT date_bin(1h, time) AS time, max(sample) AS s "
            f"FROM {KEPT} GROUP BY 1",
            "REPLAY MQTT MESSAGES",
            "DISCARD MQTT MESSAGES",
        ):
            assert mighty.code(statement) == 803, statement
        assert mighty("SHOW MQTT REJECTIONS")[0][6:] == ("", 1)
        for statement in (
            f"DROP TABLE {KEPT}",
            'DROP DATABASE "system/mqtt"',
            f"ALTER TABLE {KEPT} SET PROPERTIES TTL=1",
            f"UPDATE {KEPT} SET account = ''",
            f"CREATE MQTT RULE r TOPIC 'r' INTO {KEPT}",
        ):
            with pytest.raises(CallerError, match=r"No permissions|not a valid database"):
                root(statement)
        tree("CREATE DATABASE root.a")
        tree("DELETE DATABASE root.**")
        assert root(f"SELECT topic, sample FROM {KEPT}") == [fleet.message({"b": 1.5})]


@pytest.mark.slow
def test_quotas_hold_across_nodes_and_restarts_and_block_nothing_that_can_be_stored() -> None:
    with Trial(1, nodes=2, replication=2, mqtt_kept_account_bytes_max=34_000, mqtt_kept_bytes_max=42_000) as trial:
        first, second, tree = Fleet(trial, "rule"), Fleet(trial, "lines"), Fleet(trial, "tree")
        with patch.object(KeptTable, "write", side_effect=OutcomeUnknown("no quorum")):
            assert first.publish(LARGE, LARGE) == ["unacknowledged"] * 2
        assert first.publish(LARGE) == ["kept"]
        trial.simulation.run_until(SETTLED_MS)
        assert first.publish(LARGE, LARGE | {"t": 1}, node=2) == ["kept", "dropped"]
        assert first.rows("a") == [(1.5,)] * 2
        assert SqlSession(trial, 2).service.published.rejections["quota"] == 1
        trial.simulation.run_until(2_000 * POLL_INTERVAL_S)
        assert first.publish(LARGE) == ["dropped"]
        checkup = str(trial.send_command(1, "checkup"))
        assert checkup.count("2 MQTT messages waiting") == 1
        assert re.search(rf"user {first.name} use [56]\d%", checkup)

        trial.restart_all()
        assert second.publish(LARGE, LARGE) == ["kept", "dropped"]
        assert tree.publish(LARGE) + tree.publish(LARGE, is_bridge=True) == ["unacknowledged", "dropped"]
        first.sql(f"DROP TABLE {first.table}")
        assert first.publish(LARGE, node=2) == ["unacknowledged"]

        assert first.sql(f"DISCARD MQTT MESSAGES FOR USER {first.name}") == [(2,)]
        assert first.sql(f"COUNT DEVICES FROM {KEPT}") == [(1,)]
        assert first.publish(LARGE, node=2) == ["kept"]


@pytest.mark.slow
def test_messages_survive_restores_and_do_not_prevent_one() -> None:
    with Trial(1, nodes=1, **SETTINGS) as trial:
        fleet = Fleet(trial, "rule")
        fleet.sql(f"ALTER TABLE {fleet.table} RENAME COLUMN site TO place")
        assert fleet.publish({"a": 0.5, "b": 1.5}) == ["kept"]
        assert fleet.send(("unreadable", "{")) == ["dropped"]
        assert not run_job(trial, "backup")["failure"]
        backup = dict(files_below(trial.disk(1), "/backup"))

    with target_with(backup) as trial:
        fleet.move_to(trial)
        assert run_job(trial, "restore")["result"]["equal"]
        assert fleet.sql(f"SELECT sample FROM {KEPT} WHERE topic = 'unreadable'") == [("{",)]
        assert fleet.sql("DISCARD MQTT MESSAGES TOPIC 'unreadable'") == [(1,)]
        fleet.add_field("b")
        assert fleet.replay() == (1, 0, 0)
        assert trial.state().tables.last_id == 1

        for offset, selection in (1, {}), (2, {"database": fleet.name}):
            fleet.sql(f"DROP DATABASE {fleet.name}")
            assert fleet.publish({"t": offset, "a": 2.5}) == ["kept"]
            trial.poll(lambda: len(trial.state().databases(hidden=True, dropping=True)) == 1)
            assert not run_job(trial, "restore", directory="/backup", **selection)["failure"]
        assert fleet.sql("DISCARD MQTT MESSAGES TOPIC 'unreadable'") == [(1,)]
        fleet.add_field("b")
        assert fleet.replay() == (3, 0, 0)
        assert fleet.rows("place, a, b") == [("north", 0.5, 1.5), ("north", 2.5, None), ("north", 2.5, None)]
        assert fleet.sql(f"SELECT count(*) FROM {KEPT}") == [(0,)]


@pytest.mark.slow
def test_a_backup_during_a_replay_on_another_node_has_the_value() -> None:
    confirm = ReplicaComparison.confirm_group  # it precedes the pinning of each group

    async def confirm_late(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(5)
        return await confirm(*arguments, **options)

    with Trial(1, nodes=2, **SETTINGS) as trial, patch.object(ReplicaComparison, "confirm_group", confirm_late):
        fleet = Fleet(trial, "rule")
        fleet.sql(f"DROP TABLE {fleet.table}")
        assert fleet.publish({"a": 1.5}) == ["kept"]
        trial.send_command(2, "backup", directory="/backup")
        trial.simulation.run_until(1_000)
        fleet.create_table()  # too late for the backup
        assert fleet.replay() == (1, 0, 0)
        assert not wait_for_job(trial, 2)["failure"]
        backup = dict(files_below(trial.disk(2), "/backup"))

    with target_with(backup) as trial:
        fleet.move_to(trial)
        assert run_job(trial, "restore")["result"]["equal"]
        fleet.create_table()
        fleet.replay()
        assert fleet.rows("a") == [(1.5,)]


def test_a_backup_fails_if_its_node_misses_a_replay_and_only_then() -> None:
    confirm = ReplicaComparison.confirm_group
    poll = NodeContext.poll

    async def confirm_late(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(15)
        return await confirm(*arguments, **options)

    async def poll_without_node_2(node: NodeContext, nodes: list[int], method: Any, ms: float) -> Any:
        return await poll(node, [1] if method is BACKUP_IS_PINNING else nodes, method, ms)

    with (
        patch.object(NodeContext, "poll", poll_without_node_2),
        patch.object(ReplicaComparison, "confirm_group", confirm_late),
        Trial(1, nodes=2, **SETTINGS) as trial,
    ):
        fleet = Fleet(trial, "rule")
        assert fleet.publish({"b": 1.5}) == ["kept"]
        fleet.add_field("b")
        trial.send_command(2, "backup", directory="/backup")
        trial.simulation.run_until(1_000)
        assert fleet.replay() == (1, 0, 0)
        assert "replayed during the backup" in str(wait_for_job(trial, 2)["failure"])
        trial.send_command(2, "backup", directory="/again")
        assert not wait_for_job(trial, 2)["failure"]
