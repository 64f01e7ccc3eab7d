"""Sessions end with their account on every interface, and HTTP requires the current password."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from iotdb_cluster.cluster.replicas import meta_replica
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.accounts import SessionEnded
from iotdb_cluster.rpc.codec.idl import client
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.support import mqtt_packets as mqtt
from tests.support.http_calls import HttpCaller
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.write_interfaces import PASSWORD, Target, connect, rows_of, until

pytestmark = pytest.mark.slow

ROUTES = [
    ("/rest/v2/query", '{"sql": "SHOW DATABASES"}', 200),
    ("/rest/table/v1/query", '{"sql": "SHOW DATABASES"}', 200),
    ("/console/query", '{"sql": "SHOW DATABASES"}', 200),
    ("/write?db=d", "", 204),
]
WINDOWS = "SELECT count(v) FROM root.s.d GROUP BY ([0, 100000000000), 1ms)"


def recreate(target: Target, user: str, password: str = PASSWORD) -> None:
    target.run(f"DROP USER {user}", f"CREATE USER {user} '{password}'", f"GRANT ALL ON root.** TO USER {user}")


def allow_tables(target: Target, user: str) -> None:
    """Grant what even an empty write of line protocol needs."""
    grant = {"sql": f"GRANT CREATE, INSERT ON DATABASE d TO USER {user}"}
    assert "SUCCESS" in target.http("POST", "/rest/table/v1/nonQuery", grant)


@pytest.mark.parametrize(("path", "body", "success"), ROUTES)
def test_an_open_http_connection_needs_the_current_password(target: Target, path: str, body: str, success: int) -> None:
    user = target.user()
    with closing(HttpCaller(target.cluster.member(1).web_port)) as web:

        def statuses(*passwords: str) -> list[int]:
            return [web.call("POST", path, body, f"{user}:{password}")[0] for password in passwords]

        allow_tables(target, user)
        assert statuses(PASSWORD) == [success]
        target.run(f"ALTER USER {user} SET PASSWORD 'second'")
        assert statuses(PASSWORD, "second") == [401, success]
        recreate(target, user, "third")
        allow_tables(target, user)
        assert statuses("second", "third") == [401, success]


def test_drop_user_ends_sessions_open_results_and_running_queries(target: Target) -> None:
    target.run("INSERT INTO root.s.d(time, v) VALUES (1, 1)")
    user = target.user("READ ON root.**")

    def running() -> int:
        return sum("GROUP BY" in str(row) for row in rows_of(target.admin, "SHOW QUERIES"))

    with closing(connect(target.port, user)) as session, ThreadPoolExecutor(1) as pool:
        target.run(f"ALTER USER {user} SET PASSWORD '{PASSWORD}'")  # does not end a Thrift session
        session.execute(WINDOWS)
        endless = pool.submit(target.http, "POST", "/rest/v2/query", {"sql": f"{WINDOWS} HAVING count(v) > 5"}, user)
        assert until(lambda: running() == 2)
        recreate(target, user)
        assert "was killed" in json.loads(endless.result())["message"]
        assert until(lambda: running() == 0)
        request = client().TSExecuteStatementReq(session.session, "SELECT v FROM root.s.d", 1)
        status = session.call("executeStatement", request).status
        assert (status.code, f"user {user} was dropped" in status.message) == (802, True)


def test_drop_user_ends_mqtt_connections_and_persistent_sessions(target: Target) -> None:
    user = target.user()
    login = mqtt.connect(user=user, client_id="pump", clean=False)
    with closing(mqtt.Link(target.mqtt_port, login)) as old:
        recreate(target, user)
        assert old.receive() == mqtt.CLOSED
    with closing(mqtt.Link(target.mqtt_port, login)) as new:
        assert new.connack == b"\x20\x02\x00\x00"  # accepted, without a session


def test_recreated_user_does_not_inherit_continuous_queries() -> None:
    with Trial(1, 1, replication=1) as trial:
        root, anna = (SqlSession(trial, user=user, tables=False) for user in ("root", "anna"))
        root("INSERT INTO root.s.d(time, v) VALUES (1, 1)")
        root("CREATE USER anna 'secret'")
        root("GRANT ALL ON root.** TO USER anna")
        anna("CREATE CQ counts BEGIN SELECT count(v) INTO root.s.out(n) FROM root.s.d GROUP BY(1s) END")
        trial.simulation.run_until(3_000)
        root("DROP USER anna")
        written = root("SELECT n FROM root.s.out")
        root("CREATE USER anna 'secret'")
        root("GRANT ALL ON root.** TO USER anna")
        trial.restart_all()
        trial.simulation.run_until(5_000)
        assert root("SELECT n FROM root.s.out") == written != []
        assert [row[2] for row in root("SHOW CQS")] == ["INACTIVE"]


def test_sessions_end_when_a_recreated_user_arrives_by_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(meta_replica, "CHECKPOINT_ENTRIES", 2)
    monkeypatch.setattr(meta_replica, "KEPT_ENTRIES", 0)
    with Trial(2, write_timeout_ms=60_000) as trial:
        root, anna = SqlSession(trial), SqlSession(trial, 3, "anna")
        root("CREATE USER anna 'secret'")
        anna.session.credential = trial.run(anna.service.handler.login("anna", "secret", "client:1", "Session API"))
        thrift = SimulatedClient(trial.world, node_name(3), CLIENT_PORT, user="anna", password="secret")
        trial.run(thrift.execute("ALTER USER anna SET PASSWORD 'secret'"))
        meta = trial.nodes[3].context.meta
        replaced = meta.state

        async def create_database() -> None:
            with pytest.raises(SessionEnded):
                await anna.rows("CREATE DATABASE stolen")

        trial.simulation.network.partition([node_name(1), node_name(2)], [node_name(3)])
        trial.simulation.run_until(3_000)
        in_flight = trial.simulation.spawn(create_database())
        for statement in ("DROP USER anna", "CREATE USER anna 'secret'", "GRANT ALL TO USER anna"):
            root(statement)
        trial.simulation.run_until(5_000)
        trial.simulation.network.heal()
        trial.until(in_flight.done)
        in_flight.result()
        assert meta.state is not replaced
        with pytest.raises(CallerError, match="anna was dropped") as refusal:
            trial.run(thrift.execute("ALTER USER anna SET PASSWORD 'secret'"))
        assert refusal.value.code is Status.NOT_LOGIN
        late = meta.propose(
            commands.AlterPassword("anna", "hash", anna.session.account.id),
            trial.nodes[3].context.deadline(5_000),
        )
        with pytest.raises(CallerError, match="the password was not changed"):
            trial.run(late)
