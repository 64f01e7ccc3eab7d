"""Messages through Apprise. Services with a fixed public address get a stub in place of the HTTP client."""

import asyncio
import io
import json
import logging
import subprocess
import sys
import time
from dataclasses import replace
from datetime import UTC
from urllib.parse import unquote_plus, urlsplit

import pytest
import requests

from iotdb_cluster.alerts.message_facts import AlertFacts, Episode, State
from iotdb_cluster.alerts.messages import Composer
from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind, Incident, Message, ReceiverKind
from iotdb_cluster.server.messages import service_sender
from iotdb_cluster.server.messages.messenger import NetworkMessenger
from iotdb_cluster.server.messages.service_sender import ServiceSender
from iotdb_cluster.server.messages.services import SERVICES, allowed_service
from tests.server.messages.failing import failure_of
from tests.support.message_sinks import SmtpSink, WebhookSink

TAG = '<a href="x">y</a> [a](b) @all :fire: \\n'
LINK = "https://db.example.com/a_b?c=1"
MESSAGE = Message(f"warm {TAG}", f"4 °C in {TAG}\n.\n{LINK}", True)
BACKSLASHES = '\\<a href="x"\\>y\\</a\\> \\[a\\](b) @\u200ball :\u200bfire: \\\\n'
# The description of each URL, and the form in which its service gets TAG.
EXAMPLES = {
    "slack://TSECRET/BSECRET/SECRET/#ops": ("slack://", '&lt;a href="x"&gt;y&lt;/a&gt; [a](b) @\u200ball'),
    "tgram://123456789:SECRET/42": ("tgram://", "&lt;/a&gt; [a](b) @all :fire: \\n"),
    "discord://1234/SECRET": ("discord://", BACKSLASHES),
    "ntfy://SECRET/SECRET": ("ntfy://", TAG),
    "ntfys://me:SECRET@h.example.com/SECRET": ("ntfys://h.example.com", TAG),
    "gotifys://h.example.com:8443/SECRET": ("gotifys://h.example.com:8443", TAG),
    "pover://SECRET@SECRET": ("pover://", TAG),
    "mmosts://h.example.com/SECRET": ("mmosts://h.example.com", BACKSLASHES),
    "rockets://me:SECRET@h.example.com/#ops": ("rockets://h.example.com", BACKSLASHES),
    "matrixs://SECRET@h.example.com/#ops?discovery=no": ("matrixs://h.example.com", "</a> [a](b) @\u200ball"),
    "workflows://h.example.com/SECRET/SECRET": ("workflows://", BACKSLASHES),
    "gchat://SECRET/SECRET/SECRET": ("gchat://", '‹a href="x">y‹/a>'),
    "signals://h.example.com/+15551230000/+15551230001": ("signals://h.example.com", TAG),
    f"twilio://AC{'a' * 32}:{'b' * 32}@15551230000/15551230001": ("twilio://", TAG),
    "pagerduty://SECRET@SECRET": ("pagerduty://", TAG),
    "opsgenie://SECRET": ("opsgenie://", TAG),
    f"zulip://bot@plant/{'SECRET12' * 4}": ("zulip://", "&#60;/a&#62; &#91;a&#93;(b) @\u200ball"),
}


class StubbedHttp:
    """The replacement of `requests` that responds with `status`, and keeps the texts in each request's body.

    `respond` can return another status and body for a request.
    """

    def __init__(self) -> None:
        self.status = 200
        self.headers: dict[str, str] = {}
        self.respond = lambda _: None
        self.requests: list[requests.PreparedRequest] = []
        self.texts: list[str] = []

    def send(self, request: requests.PreparedRequest, **_: object) -> requests.Response:
        body = request.body.decode() if isinstance(request.body, bytes) else request.body or ""
        if body.startswith("{"):
            json.loads(body, object_hook=lambda fields: self.texts.extend(map(str, fields.values())))
        else:
            self.texts.append(unquote_plus(body))
        fields = {"ok": True, "status": "success", "data": {"authToken": "a", "userId": "u"}, "requestId": "1"}
        fields |= {"room_id": "!r:example.com", "user_id": "@u:example.com"}
        response = requests.Response()
        response.headers.update(self.headers)
        self.requests.append(request)
        response.status_code, content = self.respond(request) or (self.status, None)
        response.raw = io.BytesIO(content or (b"ok" if "slack" in request.url else json.dumps(fields).encode()))
        return response


@pytest.fixture
def http(monkeypatch):
    stub = StubbedHttp()
    monkeypatch.setattr(requests.Session, "send", stub.send)
    return stub


def test_each_service_has_an_example():
    assert set(map(allowed_service, EXAMPLES)) == set(SERVICES)


@pytest.mark.parametrize("url", EXAMPLES)
async def test_a_tag_stays_text_and_a_link_stays_whole(messenger, http, url):
    description, escaped_tag = EXAMPLES[url]
    assert (await messenger.check(url)).address == description
    assert http.texts == []
    await messenger.send(url, Message(MESSAGE.title, MESSAGE.text, is_bad_news=False))
    (text,) = [text for text in http.texts if LINK in text]
    assert escaped_tag in text.partition("°C")[2]


@pytest.mark.parametrize("url", EXAMPLES)
async def test_a_refusal_names_its_status(messenger, http, url):
    http.status = 401
    assert "login was refused with HTTP status 401" in await failure_of(messenger.send(url, MESSAGE))


async def test_each_recipient_is_reached_by_itself(messenger, http):
    url = "tgram://123456789:SECRET/41/42/43"
    assert (await messenger.check(url)).recipients == ("recipient 1", "recipient 2", "recipient 3")
    http.respond = lambda request: (403, None) if '"chat_id": 42' in request.body else None
    with pytest.raises(DeliveryError, match="recipient 2 of tgram://: the login was refused") as raised:
        await messenger.send(url, MESSAGE)
    assert (raised.value.accepted, raised.value.kind) == ({"recipient 1", "recipient 3"}, FailureKind.LASTING)
    http.respond = lambda _: None
    await messenger.send(url, MESSAGE, ["recipient 2"])
    assert [json.loads(request.body)["chat_id"] for request in http.requests] == [41, 42, 43, 42]


@pytest.mark.parametrize("url", EXAMPLES)
async def test_a_service_gets_the_devices_and_their_number_within_its_length(messenger, http, url):
    condition = f"unit IN ({', '.join(f'_unit_{number}_' for number in range(100))})"
    chart = {"database": "cold", "table": "rooms", "field": "temp"}
    alert = AlertFacts("cold", "warm", condition, "Call " * 70, False, UTC, ["unit"], ["unit"], chart)
    episodes = [Episode(str(age), State.OPEN, [f"freezer{age}"], -age, None, 4.0, False, False) for age in range(9)]
    await messenger.send(url, Composer(ReceiverKind.SERVICE, "plant", LINK, 0).episodes(alert, episodes))
    text = max((text for text in http.texts if "freezer0" in text), key=len)
    assert [f"unit freezer{age}" in text for age in range(9)] == [True] * 5 + [False] * 4
    assert "And 4 more" in text


async def test_pagerduty_opens_and_resolves_incidents_by_their_keys(messenger, http):
    for incident in (Incident("a", True, False), Incident("late", True, True), Incident("a", False, True)):
        await messenger.send("pagerduty://SECRET@SECRET", replace(MESSAGE, incident=incident))
    events = [json.loads(request.body) for request in http.requests]
    assert [(event["event_action"], event["dedup_key"]) for event in events] == [
        ("trigger", "a"),
        ("trigger", "late"),
        ("resolve", "late"),
        ("resolve", "a"),
    ]


@pytest.mark.parametrize(
    "url", ["ntfys://ntfy.example.com?to=cold&token=tk_SECRET", "ntfy://plant:8080/cold", "ntfy://a_b/c?mode=private"]
)
async def test_ntfy_sends_only_to_the_named_server(messenger, http, url):
    await messenger.send(url, MESSAGE)
    assert [urlsplit(request.url).netloc for request in http.requests] == [urlsplit(url).netloc]


async def test_matrix_creates_no_room_and_takes_an_identifier_as_written(messenger, http):
    await messenger.send("matrixs://SECRET@h.example.com/!abc?discovery=no", MESSAGE)
    assert any(request.url.endswith("/join/%21abc") for request in http.requests)
    http.respond = lambda request: (404, b"{}") if "/join/" in request.url else None
    assert "404" in await failure_of(messenger.send("matrixs://SECRET@h.example.com/#alrams?discovery=no", MESSAGE))
    assert not any("createRoom" in request.url for request in http.requests)


@pytest.mark.parametrize(
    ("url", "status", "response", "reason"),
    [
        ("ntfy://h.example.com/SECRET", 429, b'{"code": 42908, "error": "SECRET"}', "limits the rate"),
        ("slack://xoxb-1234-SECRET/ops", 200, b'{"ok": false, "error": "not_in_channel"}', "invite the bot"),
    ],
)
async def test_a_services_own_error_is_explained(messenger, http, url, status, response, reason):
    http.respond = lambda _: (status, response)
    assert reason in await failure_of(messenger.send(url, MESSAGE))


@pytest.mark.slow
async def test_a_pause_that_discord_asks_for_is_awaited_and_causes_no_duplicate(messenger, http):
    times = []

    def respond(_):
        times.append(time.monotonic())
        return (429, b"{}") if len(times) == 1 else None

    http.respond, http.headers = respond, {"Retry-After": "2"}
    await messenger.send("discord://1234/SECRET", MESSAGE)
    refused_at, accepted_at = times
    assert accepted_at - refused_at >= 1.5


@pytest.mark.slow
async def test_each_of_many_slow_recipients_has_its_own_time(http):
    sender, url = ServiceSender(timeout_s=3), f"ntfy://h.example.com/{'/'.join(f't{number}' for number in range(16))}"
    http.respond = lambda _: time.sleep(0.25)
    await sender.send(url, MESSAGE, None)
    assert len(http.requests) == 16


async def test_a_chat_trusts_the_systems_authorities_and_logs_nothing(messenger, tls, authority, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    with WebhookSink(tls=tls) as sink:
        url = f"mmosts://127.0.0.1:{sink.port}/SECRET"
        assert "certificate is not accepted" in await failure_of(messenger.send(url, MESSAGE))
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
        await messenger.send(url, MESSAGE)
        sink.status, sink.response, sink.response_headers = 307, b"SECRET", {"Location": "/other"}
        assert "redirects" in await failure_of(messenger.send(url, MESSAGE))
    assert [request.path for request in sink.requests] == ["/hooks/SECRET"] * 2
    assert [record for record in caplog.records if record.name.startswith("urllib3")] == []


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("SECRET", "one of http"),
        ("SECRET://SECRET", "one of http"),
        ("syslog://", "one of http"),
        ("json://localhost/SECRET", "one of http"),
        ("discord://1/SECRET?template=SECRET", "use only"),
        ("discord://1/SECRET?tts=no;%54emplate=SECRET", "use only"),
        ("discord://1/SECRET?emojis=yes", "use only"),
        ("ntfy://localhost/SECRET?attach=SECRET", "use only"),
        ("ntfy://SECRET", "no recipient"),
        ("ntfy://plant:8080", "no recipient"),
        ("ntfy://kühl.example.com/SECRET", "xn--"),
        ("ntfy://h.example.com/SECRET?mode=cloud", "cannot be changed"),
        ("ntfy://h.example.com/cold/SECRET!", "invalid recipient"),
        ("ntfy://h.example.com?to=a&to=SECRET", "repeats the option to"),
        ("ntfy://me:P@SECRET@h.example.com/cold", "%40"),
        ("ntfy://me:a:SECRET@h.example.com/cold", "%3A"),
        ("ntfy://SECRET:2026#north@h.example.com/cold", "%23"),
        ("ntfy://SECRET:2026/north@h.example.com/cold", "%2F"),
        ("tgram://123456789:SECRET", "no recipient"),
        ("tgram://123456789:SECRET/42/b!d", "invalid recipient"),
        ("slack://xoxb-1234-SECRET", "no recipient"),
        (f"twilio://AC{'a' * 32}:{'b' * 32}@15551230000", "no recipient"),
        ("matrixs://me:SECRET@h.example.com/#ops", "access token"),
        ("matrixs://SECRET@h.example.com/#ops/@boss", "and a room"),
        ("discord://1/SECRET/SECRET", "too many parts"),
        ("slack://SECRET", "write slack://"),
        ("tgram://SECRET", "write tgram://"),
    ],
)
async def test_other_services_local_files_and_incomplete_urls_are_refused(messenger, http, url, advice):
    assert advice in await failure_of(messenger.check(url))
    assert advice in await failure_of(messenger.send(url, MESSAGE))
    assert http.texts == []


async def test_silent_receivers_take_a_bounded_number_of_threads(workers, messenger, monkeypatch):
    monkeypatch.setattr(service_sender, "THREADS_PER_URL_MAX", 1)
    monkeypatch.setattr(service_sender, "THREADS_MAX", 2)
    with SmtpSink() as silent, SmtpSink() as healthy:
        await messenger.check(healthy.url)  # the import may take longer than the timeout
        hasty = NetworkMessenger(workers, service_timeout_s=1)
        silent.hangs = True
        assert "no response within 1 s" in await failure_of(hasty.send(silent.url, MESSAGE))
        assert "earlier messages" in await failure_of(hasty.send(silent.url, MESSAGE))
        await hasty.send(healthy.url, MESSAGE)

        second = asyncio.create_task(hasty.send(f"{silent.url}&name=second", MESSAGE))
        await asyncio.sleep(0)
        assert "other messages" in await failure_of(hasty.send(healthy.url, MESSAGE))
        silent.hangs = False
        await second
        await hasty.send(healthy.url, MESSAGE)


PROCESS = """
import asyncio, logging, sys
from iotdb_cluster.runtime.messengers import DeliveryError, Message
from iotdb_cluster.server.messages.messenger import NetworkMessenger

async def main():
    assert "apprise" not in sys.modules
    logging.basicConfig(level=1)
    await NetworkMessenger(None).send(sys.argv[1], Message("a", "b", True))
    try:
        await NetworkMessenger(None, service_timeout_s=0.2).send(sys.argv[2], Message("a", "b", True))
    except DeliveryError as error:
        print(error)

asyncio.run(main())
"""


def test_a_process_imports_apprise_on_use_logs_no_secret_and_ends_during_a_send():
    with WebhookSink() as healthy, SmtpSink() as silent:
        silent.hangs = True
        command = [sys.executable, "-c", PROCESS, f"mmost://127.0.0.1:{healthy.port}/SECRET", silent.url]
        result = subprocess.run(command, capture_output=True, text=True, timeout=12, check=True)
    assert "no response" in result.stdout
    assert "SECRET" not in result.stderr
    assert "apprise" not in result.stderr
