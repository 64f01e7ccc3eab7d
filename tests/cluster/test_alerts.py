"""On three real nodes, alerts reach a webhook, a chat, email and Alertmanager with TLS, also if the leader dies."""

import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from bench.harness.http import metrics
from tests.support.certificates import make_authority, make_certificate
from tests.support.http_calls import HttpCaller
from tests.support.message_sinks import SmtpSink, WebhookSink, needs_alertmanager, running_alertmanager, server_context
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, needs_alertmanager]

MESSAGE_S_MAX = 30
FAILOVER_S_MAX = 60
DELAY_S = 5
SILENCE_S = 20


class Plant:
    """Freezers that send their `temps` every second through one node."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.temps = {"thawing": -20, "thawing_later": -20, "stopping": -20, "healthy": -20}

    def sql(self, statement: str) -> None:
        with closing(HttpCaller(self._port)) as caller:
            status, response = caller.call(
                "POST", "/rest/table/v1/nonQuery", json.dumps({"sql": statement}), "root:root"
            )
        assert (status, response.get("code", 200)) == (200, 200), (statement, response)

    def insert(self, rows: list[tuple[str, str, float]]) -> None:
        values = ", ".join(f"({when}, 'north', '{unit}', {temp})" for when, unit, temp in rows)
        self.sql(f"INSERT INTO cold.rooms (time, site, unit, temp) VALUES {values}")

    @contextmanager
    def sending(self) -> Iterator[None]:
        has_ended = threading.Event()

        def send() -> None:
            while not has_ended.wait(1):
                with suppress(AssertionError):  # during the election
                    self.insert([("now()", unit, temp) for unit, temp in dict(self.temps).items()])

        with ThreadPoolExecutor(1) as pool:
            sender = pool.submit(send)
            try:
                yield
            finally:
                has_ended.set()
            sender.result()


def named_in(text: str) -> set[tuple[str, str]]:
    """Return the alert and unit of the episodes in a title and its text."""
    alert = "warm" if "cold.warm" in text else "quiet"
    return {(alert, unit) for unit in re.findall(r"^site north, unit (\w+):", text, re.MULTILINE)}


def test_each_event_reaches_each_receiver(
    new_cluster: Callable[..., Processes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(make_authority(tmp_path)))
    certificate = make_certificate(tmp_path)
    tls = server_context(**certificate)
    with (
        new_cluster(nodes=3) as cluster,
        WebhookSink(tls=tls) as webhook,
        WebhookSink(tls=tls) as chat,
        SmtpSink(starttls=tls, login=("iotdb", "s3cret")) as smtp,
        running_alertmanager(tmp_path / "alertmanager", **certificate) as alertmanager,
    ):
        leader = [metrics(member)['iotdb_raft_leader{group="0"}'] for member in cluster.members].index(1) + 1
        plant = Plant(cluster.member(leader % 3 + 1).web_port)
        plant.sql("CREATE DATABASE cold")
        plant.sql("CREATE TABLE cold.rooms (site TAG, unit TAG, temp DOUBLE)")
        urls = {
            "hook": webhook.url,
            "chat": f"mmosts://127.0.0.1:{chat.port}/token",
            "mail": smtp.url.replace("mailto://", "mailtos://iotdb:s3cret@"),
            "pager": alertmanager.url,
        }
        for name, url in urls.items():
            plant.sql(f"CREATE RECEIVER {name} URL '{url}'")
        plant.sql(f"CREATE ALERT cold.warm ON cold.rooms WHEN temp > -15 FOR {DELAY_S}s NOTIFY {', '.join(urls)}")
        plant.sql(
            f"CREATE ALERT cold.quiet ON cold.rooms WHEN SILENT(temp) AND unit <> 'truck' FOR {SILENCE_S}s "
            f"NOTIFY {', '.join(urls)}"
        )

        def told() -> list[set[tuple[str, str]]]:
            """Return the alert and unit of the episodes that each receiver has got."""
            by_webhook = {
                (body["alert"][5:].removesuffix("_room"), episode["tags"]["unit"])
                for body in webhook.bodies
                for episode in body["episodes"]
            }
            alerts = (
                alert for body in alertmanager.webhook.bodies for alert in body["alerts"] if alert["status"] == "firing"
            )
            by_mail = set().union(*(named_in(f"{mail.subject}\n{mail.text}") for mail in smtp.mails))
            by_chat = set().union(*(named_in(body["text"].replace("\\_", "_")) for body in chat.bodies))
            by_pager = {
                (alert["labels"]["alertname"].removesuffix("_room"), alert["labels"]["unit"]) for alert in alerts
            }
            return [by_webhook, by_mail, by_chat, by_pager]

        expected: set[tuple[str, str]] = set()

        def expect(*episodes: tuple[str, str], within_s: float) -> None:
            expected.update(episodes)
            end = time.monotonic() + within_s
            while not all(known >= set(episodes) for known in told()):
                assert time.monotonic() < end, (episodes, told())
                time.sleep(0.1)

        with plant.sending():
            plant.insert([("now() - 1h", "trial", -20)])
            expect(("quiet", "trial"), within_s=MESSAGE_S_MAX)
            plant.temps["thawing"] = -5
            expect(("warm", "thawing"), within_s=1 + DELAY_S + MESSAGE_S_MAX)
            plant.insert(
                [(f"now() - {minutes}m", "truck", 4 if 60 < minutes <= 240 else -20) for minutes in range(300)]
            )
            expect(("warm", "truck"), within_s=MESSAGE_S_MAX)

            del plant.temps["stopping"]
            time.sleep(SILENCE_S / 2)
            plant.sql("ALTER ALERT cold.warm RENAME TO warm_room")
            cluster.kill(leader)
            plant.temps["thawing_later"] = 2
            expect(("warm", "thawing_later"), ("quiet", "stopping"), within_s=FAILOVER_S_MAX)
            plant.temps["thawing"] = -20
            end = time.monotonic() + MESSAGE_S_MAX
            while not any(alert["annotations"]["state"] == "ended" for alert in alertmanager.stored()):
                assert time.monotonic() < end
                time.sleep(0.1)
        assert told() == [expected] * 4
        assert sorted((alert["labels"]["alertname"], alert["labels"]["unit"]) for alert in alertmanager.stored()) == [
            ("quiet", "stopping"),
            ("quiet", "trial"),
            ("warm", "thawing"),
            ("warm", "truck"),
            ("warm_room", "thawing_later"),
        ]
        assert any("arrived late" in mail.text for mail in smtp.mails)
        assert not any(webhook.url in cluster.log(number) for number in (1, 2, 3))
