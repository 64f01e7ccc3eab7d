"""The tables of information_schema about nodes, connections, sizes and functions, and their privileges."""

import asyncio
from collections.abc import Iterator

import pytest

from iotdb_cluster.common.postgres.queries import BackendActivity
from tests.coordinator.views.support import create_meters, create_user, insert, refuses
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.store_contents import all_files


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=2) as trial:
        create_meters(trial)
        yield trial


def test_disk_usage_adds_up_to_the_files_and_needs_select(trial: Trial) -> None:
    sql = SqlSession(trial)
    sql("CREATE TABLE other (v DOUBLE)")
    sql("CREATE VIEW saved AS SELECT * FROM other")
    sql("INSERT INTO other VALUES (1, 1)")
    insert(sql, [(time, "a", 1.0) for time in (-1, 3 * trial.state().partition_interval)])
    sql("FLUSH")
    usage = "FROM information_schema.table_disk_usage"
    partitions = f"SELECT DISTINCT table_name, time_partition {usage} WHERE database = 'plant' ORDER BY 1, 2"
    assert sql(partitions) == [("meters", -1), ("meters", 3), ("other", 0)]
    for number, node in trial.nodes.items():
        files = [file for machine in trial.machines(number).values() for _, file in all_files(machine.data.store)]
        total = sql(f"SELECT sum(size_in_bytes) {usage} WHERE datanode_id = {node.context.id}")
        assert total == [(sum(file.bytes for file in files),)]
    user = create_user(trial, "analyst", "SELECT ON plant.other", "INSERT ON plant.meters")
    assert user(partitions) == [("other", 0)]
    sql("DROP VIEW saved")
    sql("DROP TABLE other")
    assert sql(partitions) == [("meters", -1), ("meters", 3)]


def test_nodes_equal_the_show_statements_and_need_their_privilege(trial: Trial) -> None:
    user = create_user(trial, "operator", "SELECT ON ANY")
    for table in ("nodes", "data_nodes"):
        refuses(user, f"SELECT count(*) FROM information_schema.{table}", "add privilege SYSTEM")
    SqlSession(trial)("GRANT SYSTEM TO USER operator")
    assert user("SELECT * FROM information_schema.nodes") == user("SHOW CLUSTER")
    columns = "node_id, 'Running', rpc_address, rpc_port, data_region_num, schema_region_num"
    second = user("SHOW DATANODES")[1]
    assert user(f"SELECT {columns} FROM information_schema.data_nodes WHERE node_id = {second[0]}") == [second]


def test_users_see_only_their_own_connections(trial: Trial) -> None:
    user = create_user(trial, "viewer")
    client = trial.client(2)
    trial.run(client.execute("FLUSH"))
    trial.run(asyncio.sleep(3))
    connections = "FROM information_schema.connections"
    with trial.nodes[2].coordinator.backends.register(9, BackendActivity("viewer", "plant", "[::1]:5", 77), 0, print):
        assert user(f"SELECT user_name, last_active_time, client_ip {connections}") == [("viewer", 77, "::1")]
        idle = dict(SqlSession(trial, 2)(f"SELECT user_name, now() - last_active_time {connections}"))
        assert idle.keys() == {"root", "viewer"}
        assert 2_900 < idle["root"] < 4_000
    assert user(f"SELECT * {connections}") == []


def test_everyone_can_list_the_functions(trial: Trial) -> None:
    kinds = dict(create_user(trial, "guest")("SELECT function_name, function_type FROM information_schema.functions"))
    expected = {"POW": "scalar", "DATE_BIN": "scalar", "RATE": "aggregate", "LAG": "window", "HOP": "table"}
    assert {name: kinds[name].split()[1] for name in expected} == expected
