"""A QoS 2 message of a persistent session is stored once, whichever node receives its copy."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from iotdb_cluster.server.mqtt.packets import Reason
from iotdb_cluster.server.mqtt.receipts import REFUSALS_MAX
from tests.server.mqtt.test_sessions import create_rule, values
from tests.support.mqtt_packets import Link, ack, connect, packet, publish
from tests.support.processes import Processes
from tests.support.write_interfaces import Target, reserved_port

PUBREC, PUBREL, PUBCOMP = 0x50, 0x62, 0x70


@pytest.mark.slow
@pytest.mark.parametrize("interrupt", [Processes.stop, lambda cluster: cluster.kill(1)], ids=["stop", "kill"])
def test_a_resent_pulse_counts_once_after_a_restart(tmp_path: Path, interrupt: Callable[[Processes], object]) -> None:
    with reserved_port() as port, Processes(tmp_path, nodes=1, enable_mqtt_service="true", mqtt_port=port) as cluster:
        target = Target(cluster, port)
        with closing(target.admin):
            topic = create_rule(target)

        def send(link: Link, *packet_ids: int, resent: bool = False) -> None:
            for packet_id in packet_ids:
                assert link.exchange(publish(packet_id, b"1", 2, topic, resent=resent)) == ack(PUBREC, packet_id)

        with closing(Link(port, connect(client_id="meter", clean=False))) as link:
            send(link, 1, 2, 3)
            assert link.exchange(ack(PUBREL, 2)) == ack(PUBCOMP, 2)
        with closing(Link(port, connect(client_id="gauge", clean=False))) as link:
            send(link, 1)
            interrupt(cluster)
        cluster.launch(1)
        cluster.wait()

        with closing(Link(port, connect(client_id="meter", clean=False))) as link:
            send(link, 1, 3, resent=True)
            assert len(values(cluster.ports[0], topic)) == 4
            send(link, 2, resent=True)  # the released id belongs to a new pulse, whose first packet was lost
            assert len(values(cluster.ports[0], topic)) == 5
        Link(port, connect(client_id="gauge")).close()  # a clean session ends the earlier one
        with closing(Link(port, connect(client_id="gauge", clean=False))) as link:
            send(link, 1, resent=True)
        assert len(values(cluster.ports[0], topic)) == 6


@pytest.mark.slow
def test_a_partly_refused_message_counts_once_after_a_restart(tmp_path: Path) -> None:
    login = connect(5, client_id="meter", clean=False, properties=b"\x05\x11" + (3_600).to_bytes(4))

    def send(link: Link, packet_id: int, *, resent: bool = False) -> None:
        payload = b'{"value": 1, "n": 0.5}'  # the fraction does not fit its column
        response = link.exchange(publish(packet_id, payload, 2, topic, b"\0", resent=resent))
        assert response == packet(PUBREC, packet_id.to_bytes(2) + bytes([Reason.INVALID_PAYLOAD]))

    with reserved_port() as port, Processes(tmp_path, nodes=1, enable_mqtt_service="true", mqtt_port=port) as cluster:
        target = Target(cluster, port)
        with closing(target.admin):
            topic = create_rule(target)
        with closing(Link(port, login)) as link:
            for packet_id in range(1, REFUSALS_MAX + 2):
                send(link, packet_id)
        cluster.kill(1)
        cluster.launch(1)
        cluster.wait()

        with closing(Link(port, login)) as link:
            send(link, 2, resent=True)
            send(link, REFUSALS_MAX + 1, resent=True)
            assert len(values(cluster.ports[0], topic)) == REFUSALS_MAX + 1
            send(link, 2)  # a new message, because a refusal frees its id
            send(link, 1, resent=True)  # its receipt has made room
            assert len(values(cluster.ports[0], topic)) == REFUSALS_MAX + 3
