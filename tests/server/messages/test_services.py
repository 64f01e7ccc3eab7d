"""Messages through Apprise. Services with a fixed public address get a stub in place of the HTTP client."""

import asyncio
import io
import json
import logging
import subprocess
import sys
from urllib.parse import unquote_plus

import pytest
import requests

from iotdb_cluster.runtime.messengers import Message
from iotdb_cluster.server.messages import service_sender
from iotdb_cluster.server.messages.messenger import NetworkMessenger
from iotdb_cluster.server.messages.services import SERVICES, allowed_service
from tests.server.messages.failing import failure_of
from tests.support.message_sinks import SmtpSink, WebhookSink
from tests.support.write_interfaces import reserved_port

TAG = '<a href="x">y</a> [a](b) @all :fire: \\n'
LINK = "https://db.example.com/a_b?c=1"
MESSAGE = Message(f"warm {TAG}", f"4 °C in {TAG}\n.\n{LINK}", True)
ADDRESSES = "from=iotdb@example.com&to=shift@example.com"
BACKSLASHES = '\\<a href="x"\\>y\\</a\\> \\[a\\](b) @\u200ball :\u200bfire: \\\\n'
# The description of each URL, and the form in which its service gets TAG.
EXAMPLES = {
    "slack://TSECRET/BSECRET/SECRET/#ops": ("slack://", '&lt;a href="x"&gt;y&lt;/a&gt; [a](b) @\u200ball'),
    "tgram://123456789:SECRET/42": ("tgram://", "&lt;/a&gt; [a](b) @all :fire: \\n"),
    "discord://1234/SECRET": ("discord://", BACKSLASHES),
    "ntfy://SECRET": ("ntfy://", TAG),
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
    """The replacement of `requests` that responds with `status`, and keeps the texts in each request's body."""

    def __init__(self) -> None:
        self.status = 200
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
        response.status_code = self.status
        response.raw = io.BytesIO(b"ok" if "slack" in request.url else json.dumps(fields).encode())
        return response


@pytest.fixture
def http(monkeypatch):
    stub = StubbedHttp()
    monkeypatch.setattr(requests.Session, "send", stub.send)
    return stub


def test_each_service_has_an_example():
    assert set(map(allowed_service, [*EXAMPLES, "mailto://"])) == set(SERVICES)


@pytest.mark.parametrize("url", EXAMPLES)
async def test_a_tag_stays_text_and_a_link_stays_whole(messenger, http, url):
    description, escaped_tag = EXAMPLES[url]
    assert await messenger.check(url) == description
    assert http.texts == []
    await messenger.send(url, Message(MESSAGE.title, MESSAGE.text, is_bad_news=False))
    (text,) = [text for text in http.texts if LINK in text]
    assert escaped_tag in text.partition("°C")[2]


@pytest.mark.parametrize("url", EXAMPLES)
async def test_a_refusal_names_its_status(messenger, http, url):
    http.status = 401
    assert "login was refused with HTTP status 401" in await failure_of(messenger.send(url, MESSAGE))


async def test_a_mail_is_plain_text_and_its_title_adds_no_header(messenger):
    with SmtpSink() as sink:
        assert await messenger.check(sink.url) == f"mailto://127.0.0.1:{sink.port}"
        await messenger.send(
            f"{sink.url};boss@example.com", Message(f"{TAG}\r\nBcc: x@example.com", MESSAGE.text, True)
        )
    assert sorted(mail.recipients for mail in sink.mails) == [["boss@example.com"], ["shift@example.com"]]
    mail = sink.mails[0]
    assert (mail.sender, mail.subject) == ("iotdb@example.com", f"{TAG} Bcc: x@example.com")
    assert (mail.message.get_content_type(), mail.text) == ("text/plain", MESSAGE.text)


async def test_a_mail_in_html_is_escaped(messenger):
    with SmtpSink() as sink:
        await messenger.send(f"{sink.url}&format=html", MESSAGE)
    page = sink.mails[0].message.get_body(("html",)).get_content()
    assert "&lt;a" in page
    assert "<a" not in page


@pytest.mark.parametrize(("kind", "option"), [("starttls", ""), ("tls", "&mode=ssl")])
async def test_a_mail_with_tls_and_a_login(messenger, tls, authority, monkeypatch, kind, option):
    with SmtpSink(login=("me@example.com", "SECRET/1"), **{kind: tls}) as sink:
        url = f"mailtos://me%40example.com:SECRET%2F1@127.0.0.1:{sink.port}?{ADDRESSES}{option}"
        assert "certificate is not accepted" in await failure_of(messenger.send(url, MESSAGE))
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
        assert "login was refused" in await failure_of(messenger.send(url.replace("%2F1", "2"), MESSAGE))
        await messenger.send(url, MESSAGE)
    assert len(sink.mails) == 1


async def test_the_refusals_of_a_mail_server_are_explained(messenger):
    with SmtpSink() as sink, SmtpSink(login=("me", "x")) as strict, reserved_port() as port:
        sink.status = 451
        assert "SMTP status 451" in await failure_of(messenger.send(sink.url, MESSAGE))
        sink.unknown_recipients.add("shift@example.com")
        assert "a recipient" in await failure_of(messenger.send(sink.url, MESSAGE))
        assert "STARTTLS" in await failure_of(messenger.send(sink.url.replace("mailto", "mailtos"), MESSAGE))
        assert "needs a login" in await failure_of(messenger.send(strict.url, MESSAGE))
        for url in (f"mailto://me:SECRET@127.0.0.1:{port}?{ADDRESSES}", f"mmost://127.0.0.1:{port}/SECRET"):
            assert "Connection refused" in await failure_of(messenger.send(url, MESSAGE))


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
        (f"mailto://localhost?{ADDRESSES}&pgppub=SECRET", "use only"),
        (f"mailto://localhost?{ADDRESSES}&store=yes", "use only"),
        ("ntfy://localhost/SECRET?attach=SECRET", "use only"),
        ("mailto://me:x?SECRET@localhost", "%3F"),
        ("mailto://localhost?from=iotdb@example.com&to=SECRET", "write mailtos://"),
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
