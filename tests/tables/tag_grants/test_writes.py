"""What a limited user changes: rows of each interface, deletes and corrections."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.corrections.reads import CorrectionReads
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.packets import Publish
from tests.coordinator.corrections.test_atomicity import followed_by
from tests.coordinator.corrections.test_corrections import fill, findings, interrupt, stored
from tests.simulator.tables.clients import small_steps
from tests.support.line_protocol import rejected_lines
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import DENIED, EVERY_VALUE, NORTH, refusal, values

OWN_UNIT = "GRANT INSERT ON DATABASE plant WHERE unit = current_user TO ROLE staff"


def publish(trial: Trial, sql: SqlSession, topic: str, **payload: object) -> str:
    async def store() -> list[CallerError | None]:
        ingest = Ingest(SimpleNamespace(clients=sql.service), asyncio.ensure_future)
        return await ingest.store(sql.session, "client", [Publish(1, 1, topic, json.dumps(payload).encode())])

    (error,) = trial.run(store())
    return error.message if error else ""


def test_insert_stores_only_granted_rows_and_attributes(root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT INSERT, SELECT {NORTH} TO USER acme")
    rows = "(1, 'south', 'acme', 'x', 30), (1, 'north', 'acme', 'x', 10), (1, 'northern', 'new', 'x', 70)"
    assert "a row with site = 'south'" in refusal(acme, f"INSERT INTO rooms VALUES {rows}")
    assert "site IS NULL" in refusal(acme, "INSERT INTO rooms(time, unit, v) SELECT time, site, v FROM rooms")
    assert (values(root), values(root, "rooms WHERE model = 'x'")) == ([2, 3, 4, 5, 6, 10], [10])
    assert root("COUNT DEVICES FROM rooms") == [(6,)]


def test_lines_that_share_a_write_keep_their_senders_grants(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    root(OWN_UNIT)

    async def send_together(*requests: tuple[SqlSession, str, int]) -> list[list[int]]:
        line = "rooms,site=north,unit={0} v={1} {1}000000"
        return await asyncio.gather(*(rejected_lines(sql, line.format(*cells)) for sql, *cells in requests))

    for _ in range(2):
        assert trial.run(send_together((acme, "acme", 7), (bolt, "bolt", 8))) == [[], []]
    requests = (acme, "acme", 9), (root, "bolt", 10), (bolt, "bolt", 11), (bolt, "acme", 12), (acme, "acme", 13)
    assert trial.run(send_together(*requests)) == [[], [], [], [1], []]
    assert values(root, "rooms WHERE v > 8") == [9, 10, 11, 13]
    assert trial.nodes[1].context.line_counters.counts["permission"] >= 1


def test_lines_for_a_new_table_are_checked_and_limited(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root(OWN_UNIT)
    root("GRANT CREATE ON DATABASE plant TO USER acme")
    body = "doors,unit=acme v=1 1000000\ndoors,unit=bolt v=2 1000000\ndoors v=3 1000000\nbare v=4 1000000"
    for _ in range(2):
        with pytest.raises(CallerError, match="unit = 'bolt'"):
            trial.run(acme.service.handler.check_lines(acme.session, "plant", body.encode(), 1))
        assert trial.run(rejected_lines(acme, body)) == [2, 3, 4]
    assert values(root, "doors") == [1]
    assert "does not exist" in refusal(root, "TABLE bare")


def test_mqtt_senders_neither_change_nor_see_other_devices(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    root("CREATE MQTT RULE doors TOPIC 'doors/{unit}/+' INTO doors WITH (time='t', time_unit='s', tags='site')")
    root(OWN_UNIT)
    root("GRANT CREATE ON DATABASE plant TO ROLE staff")
    now = trial.world.clock.wall_ms() // 1000
    assert publish(trial, bolt, "doors/bolt/a", t=now, v=1) == ""
    for time in (now, now + 1):
        assert "a row with unit = 'bolt'" in publish(trial, acme, "doors/bolt/b", t=time, v=9, extra=1)
    assert publish(trial, bolt, "doors/bolt/a", t=now + 1, v=2) == ""
    assert [row[1:] for row in root("SELECT * FROM doors ORDER BY time")] == [("bolt", 1), ("bolt", 2)]
    assert [root("SHOW MQTT RULES")[0][column] for column in (5, 12)] == [2, 2]  # stored and kept
    for listing in ("DESC doors DETAILS", "SHOW CREATE TABLE doors", "TABLE information_schema.columns"):
        assert "bolt" in str(root(listing))
        assert "bolt" not in str(acme(listing))


@pytest.mark.parametrize(
    ("statement", "remaining"),
    [
        ("DELETE FROM rooms", [2, 4, 5, 6]),
        ("DELETE FROM rooms WHERE site = 'south' OR unit = 'bolt' OR unit IS NULL", [1, 2, 4, 5, 6]),
        ("DELETE FROM rooms WHERE v > 0", [2, 3, 4, 5, 6]),
        ("DELETE DEVICES FROM rooms", [2, 4, 5, 6]),
        ("DELETE DEVICES FROM rooms WHERE site IN ('north', 'south')", [2, 3, 4, 5, 6]),
        ("DELETE DEVICES FROM rooms WHERE CAST(model AS INT32) > 0", [2, 3, 4, 5, 6]),
        ("UPDATE rooms SET v = 0", [0, 0, 2, 4, 5, 6]),
        ("UPDATE rooms SET v = -v", [-1, 2, 3, 4, 5, 6]),
        ("UPDATE rooms SET v = (SELECT -sum(v) FROM rooms)", [-3, 2, 3, 4, 5, 6]),
        ("UPDATE rooms SET model = NULL", [2, 4, 5, 6]),
        ("UPDATE rooms SET model = NULL WHERE model <> ''", [2, 3, 4, 5, 6]),
    ],
)
def test_changes_keep_to_writable_devices_and_expressions_to_readable_ones(
    root: SqlSession, acme: SqlSession, statement: str, remaining: list[int]
) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    root("GRANT INSERT, DELETE ON rooms WHERE unit = 'acme' TO USER acme")
    acme(statement)
    assert values(root, "rooms WHERE model IS NOT NULL") == remaining


def test_deletes_count_only_what_the_user_may_read(root: SqlSession, acme: SqlSession) -> None:
    root("GRANT DELETE ON rooms WHERE site IN ('north', 'south') TO USER acme")
    assert acme.code("DELETE DEVICES FROM rooms WHERE model = 'secret'") == DENIED
    root(f"GRANT SELECT {NORTH} TO USER acme")
    assert acme.counts("DELETE FROM rooms WHERE unit = 'north'") is None
    assert acme.counts("DELETE FROM rooms") == {"deleted": 3}


def test_a_revoke_stops_a_running_correction(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root("GRANT ALL ON rooms WHERE site IN ('north', 'south') TO USER acme")
    with followed_by(trial, CorrectionReads, "compute", f"REVOKE INSERT {NORTH} FROM USER acme"):
        assert "narrowed" in refusal(acme, "UPDATE rooms SET v = -v")
    assert values(root) == EVERY_VALUE


def test_only_its_user_finishes_a_limited_correction(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    fill(root)
    root("GRANT ALL ON m WHERE k IN ('a', 'd') TO USER acme")
    root("GRANT ALL ON m WHERE k = 'b.c' TO USER bolt")
    expected = [(time, k, t + 1, n) for time, k, t, n in stored(root)]
    with small_steps(), patch("iotdb_cluster.coordinator.corrections.execution.PART_BYTES", 1):
        interrupt(acme, statement := "UPDATE m SET t = t + 1")
        assert bolt.message(statement) == ""
        assert "only as the user acme" in str(findings(trial))
        assert "finished an interrupted" in acme.message(statement)
    assert stored(root) == expected
