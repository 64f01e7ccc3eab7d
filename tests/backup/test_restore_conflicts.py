"""A full restore refuses a cluster that would change the meaning of the backup, before it changes anything."""

from itertools import product
from typing import Any

import pytest

from iotdb_cluster.meta import commands
from iotdb_cluster.meta.mqtt_records import KEY_BYTES, VALUE_BYTES, MqttRecords, RecordChange, RecordKind, account_of
from tests.backup.scenario import REPOSITORY, WEEK_MS, Plant
from tests.support.simulated_backups import Files, run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

KEY_SIZES = {kind: MqttRecords()[kind].key_bytes for kind in RecordKind}
RECORDS = [  # the key of an unreleased message begins with that of its session
    (kind, user, bytes([kind is RecordKind.RETAINED]) * size, user.encode().ljust(KEY_BYTES + VALUE_BYTES - size))
    for (kind, size), user in product(KEY_SIZES.items(), ("root", "anna"))
]


@pytest.fixture(scope="module")
def backup() -> Files:
    with Plant() as plant:
        plant.write(range(3))
        plant.sql("CREATE USER anna 'secret12'")
        plant.tree("SET TTL TO root.a.d 1000")
        auth = plant.state().auth
        changes = (RecordChange(*record, account_of(auth, record[1])) for record in RECORDS)
        plant.decide(commands.ChangeMqttRecords(tuple(changes)))
        plant.job("backup")
        return plant.files("")


def target_of(backup: Files, **settings: Any) -> Trial:
    target = Trial(2, nodes=1, replication=1, **{"partition_interval_ms": WEEK_MS} | settings)
    Plant.put_files(target, backup)
    return target


@pytest.mark.parametrize(
    ("settings", "statements", "reason"),
    [
        ({"admin_name": "anna"}, (), "anna is the administrator here but an ordinary user in the backup"),
        ({"timestamp_precision": "us"}, (), "timestamp_precision is us here and ms in the backup"),
        ({"partition_interval_ms": WEEK_MS // 7}, (), "partition_interval is 86400 here and 604800 in the backup"),
        ({}, ("SET TTL TO root.b.** 1000",), "a TTL on root.b.** that the backup lacks"),
        ({}, ("CREATE DATABASE root.b",), "already has databases"),
    ],
)
def test_a_conflict_is_named_and_changes_nothing(
    backup: Files, settings: dict[str, Any], statements: tuple[str, ...], reason: str
) -> None:
    with target_of(backup, **settings) as target:
        for statement in statements:
            SqlSession(target, tables=False)(statement)
        before = target.state().export()
        assert reason in run_job(target, "restore", repository=REPOSITORY)["failure"]
        assert (target.state().export(), target.state().restoring) == (before, False)


def test_a_table_is_a_conflict_too(backup: Files) -> None:
    with target_of(backup) as target:
        for statement in ("CREATE DATABASE other", "CREATE TABLE other.t (k TAG)"):
            SqlSession(target)(statement)
        assert "already has databases" in run_job(target, "restore", repository=REPOSITORY)["failure"]


def test_another_administrator_and_longer_partitions_are_no_conflict(backup: Files) -> None:
    with target_of(backup, admin_name="chief", partition_interval_ms=2 * WEEK_MS) as target:
        SqlSession(target, user="chief", tables=False)("SET TTL TO root.a.d 5")
        result = run_job(target, "restore", repository=REPOSITORY)["result"]
        assert (result["rows"], result["installed_points"], result["databases"], result["users"]) == (30, 0, 1, 1)
        assert SqlSession(target, user="chief")("SELECT count(v) FROM m") == [(30,)]
        state = target.state()
        assert dict(state.ttl_rules) == {"root.a.d": 1000}
        restored = {(kind, *record) for kind in RecordKind for record in state.mqtt_records[kind].items()}
        assert restored == {(kind, user.replace("root", "chief"), *record) for kind, user, *record in RECORDS}
