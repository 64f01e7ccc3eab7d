"""The limits on an account's future times, new devices and query time, and the report of a flood of devices."""

import asyncio
import json
import time
from contextlib import AbstractContextManager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.packets import Publish
from iotdb_cluster.tables.new_devices import NewDevices
from tests.support.commands import run_iotdb
from tests.support.line_protocol import rejected_lines
from tests.support.postgres_port import postgres_node
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.write_interfaces import PASSWORD, reserved_port
from tests.tables.tag_grants.agree import KEYS
from tests.tables.tag_grants.ports import ALL_OR_NOTHING, WRITERS, Ports
from tests.tables.tag_grants.rooms import EVERY_VALUE, NORTH, refusal, values
from tests.tables.tag_grants.test_writes import OWN_UNIT, publish


def limits(trial: Trial, **settings: Any) -> AbstractContextManager:
    return patch.multiple(trial.nodes[1].context.settings, **settings)


def send_together(trial: Trial, *requests: tuple[SqlSession, str, int]) -> list[bool]:
    """Send a line for each (session, site, time in ms) at once, and return which are stored."""

    async def send() -> list[list[int]]:
        line = "rooms,site={1},unit={0.session.user} v=7 {2}000000"
        return await asyncio.gather(*(rejected_lines(request[0], line.format(*request)) for request in requests))

    return [not rejected for rejected in trial.run(send())]


def checkup(trial: Trial) -> str:
    return str(trial.send_command(1, "checkup"))


def test_future_times_are_limited_for_each_sender(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    root(OWN_UNIT)
    now = trial.world.clock.wall_ms()
    requests = (acme, "north", now + 120_000), (bolt, "north", now + 50_000), (root, "north", now + 120_000)
    assert send_together(trial, *requests) == [True, True, True]
    with limits(trial, account_future_ms_max=60_000):
        assert send_together(trial, *requests) == [False, True, True]
        with limits(trial, shard_min_devices=100):  # lines for one shard share a write
            assert send_together(trial, *requests[::2] * 3) == [False, True] * 3
        with limits(trial, account_exempt_role="staff"):
            assert send_together(trial, *requests) == [True, True, True]


def test_new_devices_count_for_the_account_that_creates_them(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    root(OWN_UNIT)
    with limits(trial, account_new_devices_max=3):
        with patch.object(SchemaCatalog, "ensure", side_effect=CallerError(Status.NO_LEADER, "no leader")):
            assert "no leader" in refusal(acme, "INSERT INTO rooms(time, site, unit) VALUES (1, 'lost', 'acme')")
        assert all(send_together(trial, *[(acme, "same", 5)] * 5))
        stored = send_together(trial, *((acme, f"s{number}", 5) for number in range(6)), (bolt, "new", 5))
        assert (sum(stored[:-1]), stored[-1]) == (2, True)
        assert send_together(trial, (acme, "south", 5)) == [True]
    assert root("COUNT DEVICES FROM rooms") == [(6 + 3 + 1,)]
    assert "user acme added 3 devices to plant.rooms within a day, and more were rejected" in checkup(trial)


@pytest.mark.parametrize("by_rule", [True, False])
def test_mqtt_messages_beyond_a_limit_are_kept(trial: Trial, root: SqlSession, acme: SqlSession, by_rule: bool) -> None:
    def send(site: str, moment: int, **fields: int) -> None:
        if by_rule:
            topic, payload = f"json/{site}/acme", json.dumps({"t": moment, **fields})
        else:
            cells = ",".join(f"{name}={value}" for name, value in fields.items())
            topic, payload = "plant", f"rooms,site={site},unit=acme {cells} {moment}"

        async def store() -> list[CallerError | None]:
            ingest = Ingest(SimpleNamespace(clients=acme.service), asyncio.ensure_future)
            return await ingest.store(acme.session, "client", [Publish(1, 1, topic, payload.encode())])

        assert outcome_of(*trial.run(store())).is_final

    root(OWN_UNIT)
    root("GRANT CREATE ON rooms TO ROLE staff")
    root("CREATE OR REPLACE MQTT RULE rooms TOPIC 'json/{site}/{unit}' INTO rooms WITH (time='t')")
    whole_quota = ",".join(f"f{number}=1" for number in range(500))
    assert trial.run(rejected_lines(acme, f"rooms,site=first,unit=acme {whole_quota} 1000000")) == []
    now = trial.world.clock.wall_ms()
    with limits(trial, account_future_ms_max=60_000, account_new_devices_max=1):
        send("north", now + 600_000, v=7)
        send("second", now, v=8)
        send("north", now, v=9, more=10)
        assert root("REPLAY MQTT MESSAGES")[0][:2] == (0, 3)
        assert values(root, "rooms WHERE v > 6") == [9]
    root("ALTER TABLE rooms ADD COLUMN more DOUBLE")
    assert root("REPLAY MQTT MESSAGES")[0][:2] == (3, 0)
    assert root("SELECT v, more FROM rooms WHERE v > 6 ORDER BY v") == [(7, None), (8, None), (9, 10)]


def test_a_count_begins_again_after_a_day() -> None:
    counts = NewDevices()
    counts.count("acme", 1, "root.a", 5).devices = 7
    assert [counts.count("acme", 1, "root.a", DAY_MS + late).devices for late in (4, 5)] == [7, 0]


def test_a_flood_is_reported_without_limits(trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    root(OWN_UNIT)
    body = "\n".join(f"rooms,site=s{number},unit=acme v=1 1000000" for number in range(1_000))
    assert trial.run(rejected_lines(acme, body)) == []
    assert send_together(trial, (bolt, "new", 5)) == [True]
    assert "user acme added 1,000 devices to plant.rooms" in (report := checkup(trial))
    assert "bolt added" not in report


def test_the_tree_has_the_same_limits(trial: Trial) -> None:
    root, acme = (SqlSession(trial, user=user, tables=False) for user in ("root", "acme"))
    root("CREATE DATABASE root.a")
    root("GRANT WRITE ON root.a.** TO USER acme")
    tomorrow = trial.world.clock.wall_ms() + DAY_MS
    with limits(trial, account_future_ms_max=60_000, account_new_devices_max=1):
        assert "in the future" in refusal(acme, f"INSERT INTO root.a.d(time, v) VALUES ({tomorrow}, 1), (2, 2)")
        acme("INSERT INTO root.a.d(time, other) VALUES (1, 1)")
        assert "devices_per_day" in refusal(acme, "INSERT INTO root.a.e(time, v) VALUES (1, 3)")
        for device, moment in ("d", tomorrow), ("e", 5):
            publish(trial, acme, "tree", device=f"root.a.{device}", timestamp=moment, measurements=["v"], values=[4])
    assert root("SELECT v FROM root.a.*") == [(2,)]
    assert SqlSession(trial)("REPLAY MQTT MESSAGES")[0][:2] == (2, 0)
    assert root("SELECT sum(d.v), sum(e.v) FROM root.a") == [(6, 4)]


def test_a_slow_update_ends_at_the_limit(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT ALL {NORTH} TO USER acme")
    execute = StatementReads.execute

    async def slowly(*arguments: Any) -> Any:
        await asyncio.sleep(2)
        return await execute(*arguments)

    with limits(trial, account_query_ms_max=1_000), patch.object(StatementReads, "execute", slowly):
        assert "account_max_query_time_ms" in refusal(acme, "UPDATE rooms SET v = -v")
        root("UPDATE rooms SET v = v")
    assert values(root) == EVERY_VALUE


@pytest.mark.slow
def test_the_limits_hold_on_every_port(tmp_path: Path) -> None:
    keys = {
        "account_max_future_time_ms": DAY_MS,
        "account_max_new_devices_per_day": 1,
        "account_max_query_time_ms": 500,
    }
    now = int(time.time()) * 1000
    future = now + 2 * DAY_MS
    with reserved_port() as mqtt_port, postgres_node(tmp_path / "node", mqtt_port=mqtt_port, **KEYS, **keys) as node:
        node.execute(
            "CREATE TABLE m (site TAG, unit TAG, d DOUBLE)",
            f"CREATE USER acme '{PASSWORD}'",
            f"GRANT INSERT {NORTH} TO USER acme",
            "GRANT CREATE ON DATABASE plant TO USER acme",
        )
        expected = []
        with Ports(node, mqtt_port, "acme", "plant") as ports:
            for number, write in enumerate(each for each in WRITERS if each not in (Ports.mqtt_lines, Ports.mqtt_rule)):
                error = write(ports, [(future, "north", "a", -1.0), (now + number, "north", "a", float(number))])
                assert "account_max_future_time_ms" in error, write
                assert "account_max_new_devices_per_day" in write(ports, [(now, "north", "b", -2.0)]), write
                expected += [(number,)] * (write not in ALL_OR_NOTHING)
            ports.postgres("SET statement_timeout = '1h'")
            assert ports.postgres("SELECT pg_sleep(60)").error.startswith("57014")

        rows = [
            (future, "north", "a", -1),
            (now - 1, "north", "a", 9),
            (now, "north", "b", -2),
            (future + 1, "north", "a", -3),
        ]
        lines = [f"m,site={site},unit={unit} d={value} {moment}000000" for moment, site, unit, value in rows]
        (file := tmp_path / "rows.lp").write_text("\n".join([*lines, f"m,site=south,junk=1 more=1 {now}000000"]))
        run = run_iotdb(
            "import",
            "-p",
            node.cluster.ports[0],
            "-u",
            "acme",
            "-pw",
            PASSWORD,
            "--database",
            "plant",
            "--replace",
            file,
        )
        assert "1 stored + 0 empty + 4 rejected" in run.stdout, run.stdout + run.stderr
        with node.connect() as connection:
            assert [row[3:] for row in connection.execute("SELECT * FROM m ORDER BY d")] == [*expected, (9,)]
