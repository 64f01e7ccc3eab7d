"""Messages that wait for a repair, through Mosquitto and on real connections."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from tests.server.mqtt.test_outages import T0, USER, WAIT_S, plant_with
from tests.support import mqtt_packets as mqtt
from tests.support.mosquitto import broker_with_bridge
from tests.support.write_interfaces import PASSWORD, until

pytestmark = pytest.mark.slow

READINGS = 30  # per device and mistake; more than a bridge has in flight
GRANT = f"INSERT ON plant.rooms TO USER {USER}"
CREATE = "CREATE TABLE plant.rooms (sender TAG, n INT64)"
MISTAKES = {  # each with its repair
    "DROP TABLE plant.rooms": CREATE,
    "ALTER TABLE plant.rooms RENAME TO halls FORCE": "ALTER TABLE plant.halls RENAME TO rooms FORCE",
    "ALTER TABLE plant.rooms RENAME COLUMN n TO m FORCE": "ALTER TABLE plant.rooms RENAME COLUMN m TO n FORCE",
    f"REVOKE {GRANT.replace(' TO ', ' FROM ')}": f"GRANT {GRANT}",
    "ALTER TABLE plant.rooms RENAME COLUMN sender TO unit": "ALTER TABLE plant.rooms ADD COLUMN co2 INT64",
}


def packets_of(number: int) -> bytes:
    """Return the readings of two devices that send a new field, and then that of an unaffected one."""
    messages = {
        "rooms/json": json.dumps({"ts": T0 + number, "n": number, "co2": -number}),
        "plant/lines": f"rooms,sender=lines n={number}i,co2={-number}i {T0 + number}",
        "untimed/healthy": json.dumps({"n": number}),
    }
    return b"".join(mqtt.publish(0, payload.encode(), 0, topic) for topic, payload in messages.items())


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
def test_waiting_messages_do_not_stop_a_bridge_and_survive_a_kill(tmp_path: Path, version: str) -> None:
    with plant_with(1, tmp_path) as plant:
        plant.query(
            f"REVOKE INSERT, CREATE ON DATABASE plant FROM USER {USER}",
            f"GRANT INSERT ON plant.untimed TO USER {USER}",
            f"GRANT {GRANT}",
            CREATE,
            "CREATE MQTT RULE rooms TOPIC 'rooms/{sender}' INTO plant.rooms WITH (time='ts')",
        )
        with (
            broker_with_bridge(plant.ports, USER, tmp_path, f"bridge_protocol_version {version}") as broker,
            closing(mqtt.Link(broker.port, mqtt.connect())) as devices,
        ):
            for mistake, repair in MISTAKES.items():
                plant.query(mistake)
                devices.socket.sendall(b"".join(map(packets_of, range(plant.sent, plant.sent + READINGS))))
                plant.sent += READINGS
                assert until(lambda: broker.log.read_text().count("Received PUBACK") > 3 * plant.sent, WAIT_S)
                assert plant.query("SELECT count(*) FROM plant.untimed") == [(plant.sent,)]
                plant.query(repair)
            assert broker.connections() == 1
        plant.restart(1)
        plant.query("REPLAY MQTT MESSAGES")
        for unit in "json", "lines":
            rows = plant.query(f"SELECT time, n, co2 FROM plant.rooms WHERE unit = '{unit}' ORDER BY time")
            assert rows == [(T0 + number, number, -number) for number in range(plant.sent)]


def test_a_kept_message_is_acknowledged_once_and_an_account_without_grants_must_wait(tmp_path: Path) -> None:
    with plant_with(1, tmp_path) as plant:
        plant.query(f"CREATE USER late '{PASSWORD}'")
        denial = mqtt.packet(0x50, b"\x00\x01\x87")
        message = mqtt.publish(1, b"4.5", 2, "state/a", b"\0")
        with closing(mqtt.Link(plant.ports[0], mqtt.connect(5, "late"))) as link:
            assert link.exchange(message) == b"\xe0\x02\x87\x00"
        plant.query("GRANT INSERT ON plant.timed TO USER late", "DROP TABLE plant.states")
        with closing(mqtt.Link(plant.ports[0], mqtt.connect(5, "late"))) as link:
            assert link.exchange(message) == denial
            assert link.exchange(mqtt.publish(1, b"4.5", 2, "state/a", b"\0", resent=True)) == denial
        for _ in range(2):  # a bridge sends its retained messages at each connection
            with closing(mqtt.Link(plant.ports[0], mqtt.connect(0x84, "late"))) as link:
                assert link.exchange(mqtt.publish(1, b"5.5", 1, "state/b", retain=True)) == mqtt.ack(0x40, 1)
        plant.query("GRANT INSERT, CREATE ON plant.states TO USER late", "REPLAY MQTT MESSAGES")
        with closing(mqtt.Link(plant.ports[0], mqtt.connect(0x84, "late"))) as link:  # now the table exists
            assert link.exchange(mqtt.publish(1, b"5.5", 1, "state/b", retain=True)) == mqtt.ack(0x40, 1)
        assert plant.query("SELECT value FROM plant.states ORDER BY 1") == [(4.5,), (5.5,)]
