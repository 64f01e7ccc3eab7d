"""Messages to webhooks and to Alertmanager."""

import asyncio
import base64
import json
import time
from email.utils import formatdate

import pytest

from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind, Message
from iotdb_cluster.server.messages.messenger import NetworkMessenger
from tests.server.messages.failing import failure_of
from tests.support.certificates import make_authority, make_certificate
from tests.support.message_sinks import SmtpSink, WebhookSink, needs_alertmanager, running_alertmanager
from tests.support.write_interfaces import reserved_port, until

MESSAGE = Message("warm", "4 °C", True, b'{"alert": "warm"}')


async def test_a_webhook_gets_the_body_the_login_and_the_path_as_written(messenger):
    with WebhookSink() as sink:
        sink.status = 202
        await messenger.send(f"HTTP://me:p%40ss%C3%A4@127.0.0.1:{sink.port}/a%2Fb?sig=x%2By%7E", MESSAGE)
    (request,) = sink.requests
    assert sink.bodies == [{"alert": "warm"}]
    assert request.path == "/a%2Fb?sig=x%2By%7E"
    assert request.headers["Content-Type"] == "application/json"
    assert request.headers["Authorization"] == f"Basic {base64.b64encode('me:p@ssä'.encode()).decode()}"


@pytest.mark.parametrize(
    ("status", "reason"), [(307, "redirects"), (401, "login"), (404, "refused"), (429, "rate"), (503, "unavailable")]
)
async def test_other_statuses_fail_and_redirects_are_not_followed(messenger, status, reason):
    with WebhookSink() as sink:
        sink.status, sink.response, sink.response_headers = status, b"SECRET", {"Location": "/SECRET"}
        text = await failure_of(messenger.send(f"http://me:SECRET@127.0.0.1:{sink.port}/SECRET?SECRET", MESSAGE))
    assert reason in text
    assert f"HTTP status {status}" in text
    assert len(sink.requests) == 1


@pytest.mark.parametrize(
    ("status", "retry_after", "kind", "pause_s"),
    [
        (429, "120", FailureKind.PASSING, 120),
        (503, "in 300 s", FailureKind.PASSING, 300),
        (503, "soon", FailureKind.PASSING, 0),
        (413, "", FailureKind.CONTENT, 0),
        (410, "", FailureKind.LASTING, 0),
    ],
)
async def test_a_failure_says_what_can_end_it(messenger, status, retry_after, kind, pause_s):
    header = formatdate(time.time() + 300, usegmt=True) if retry_after == "in 300 s" else retry_after
    with WebhookSink() as sink, pytest.raises(DeliveryError) as raised:  # noqa: PT012
        sink.status, sink.response_headers = status, {"Retry-After": header}
        await messenger.send(sink.url, MESSAGE)
    assert (raised.value.kind, raised.value.retry_after_ms / 1000) == (kind, pytest.approx(pause_s, rel=0.2))


@pytest.mark.parametrize("scheme", ["http", "mmost"])
async def test_a_message_uses_the_proxy_and_no_login_of_the_machine(workers, monkeypatch, tmp_path, scheme):
    (tmp_path / "netrc").write_text("default login machine password SECRET")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    messenger = NetworkMessenger(workers)
    with WebhookSink() as proxy, WebhookSink() as sink:
        monkeypatch.setenv("http_proxy", proxy.url)
        for exempt in ("", "127.0.0.1"):
            monkeypatch.setenv("no_proxy", exempt)
            await messenger.send(f"{scheme}://127.0.0.1:{sink.port}/token", MESSAGE)
    assert proxy.requests[0].path.startswith(sink.url)
    assert [request.headers["Authorization"] for request in proxy.requests + sink.requests] == [None, None]


async def test_the_body_of_a_response_is_not_awaited(messenger):
    with WebhookSink() as sink:
        sink.response_headers = {"Content-Length": str(2**40)}
        await messenger.send(sink.url, MESSAGE)


async def test_a_wrong_port_is_explained(messenger):
    with reserved_port() as port, SmtpSink() as mail, WebhookSink() as plain:
        assert "Connection refused" in await failure_of(messenger.send(f"http://127.0.0.1:{port}/SECRET", MESSAGE))
        assert "with HTTP" in await failure_of(messenger.send(f"http://127.0.0.1:{mail.port}/SECRET", MESSAGE))
        assert "TLS" in await failure_of(messenger.send(f"https://127.0.0.1:{mail.port}/SECRET", MESSAGE))
        await messenger.send(f"http://localhost:{plain.port}", MESSAGE)


async def test_a_silent_webhook_times_out_and_delays_no_other(workers):
    messenger = NetworkMessenger(workers, webhook_timeout_s=1)
    with WebhookSink() as silent, WebhookSink() as healthy:
        silent.hangs = True
        waiting = asyncio.create_task(failure_of(messenger.send(f"{silent.url}/SECRET", MESSAGE)))
        await messenger.send(healthy.url, MESSAGE)
        assert not waiting.done()
        assert "no response within 1 s" in await waiting


@pytest.mark.parametrize(("scheme", "path"), [("https", "/am/"), ("alertmanagers", "/am/api/v2/alerts")])
async def test_a_certificate_is_accepted_once_its_authority_is_trusted(
    messenger, tls, authority, monkeypatch, scheme, path
):
    with WebhookSink(tls=tls) as sink:
        url = f"{scheme}://127.0.0.1:{sink.port}/am/"
        assert "SSL_CERT_FILE" in await failure_of(messenger.send(url, MESSAGE))
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
        await messenger.send(url, MESSAGE)
    assert [request.path for request in sink.requests] == [path]


@pytest.mark.parametrize(
    ("url", "description"),
    [
        ("https://me:SECRET@Hooks.example.com/SECRET?SECRET", "https://hooks.example.com"),
        ("https://hooks.example.com/SECRET@SECRET", "https://hooks.example.com"),
        ("http://[::1]:8080/SECRET", "http://[::1]:8080"),
        ("alertmanager://me:SECRET@am/SECRET", "alertmanager://am:9093"),
        ("alertmanagers://[::1]:443", "alertmanagers://[::1]:443"),
    ],
)
async def test_a_description_has_only_the_server(messenger, url, description):
    assert (await messenger.check(url)).address == description


@pytest.mark.parametrize(
    "url",
    [
        "http",
        "https:///SECRET",
        "https://me:SECRET/x@host",
        "https://SECRET:12/34@host",
        "https://me:x@SECRET/x@host",
        "https://SECRET#x@host",
        "https://[SECRET]/",
        "https://host:0/SECRET",
        "https://host/SECRET\n",
        "https://host/SECRET ä",
        "https://host/SECRETä",
        "alertmanager://host?SECRET",
        pytest.param("https://host/" + "SECRET" * 1000, id="long"),
    ],
)
async def test_an_invalid_url_is_refused_with_advice(messenger, url):
    assert "write" in await failure_of(messenger.check(url))


@pytest.mark.slow
@needs_alertmanager
async def test_the_real_alertmanager_forwards_an_alert_and_refuses_other_json(messenger, tmp_path, monkeypatch):
    labels = {"alertname": "warm", "room": "<7>"}
    own_authority = make_authority(tmp_path)
    with running_alertmanager(tmp_path, **make_certificate(tmp_path)) as alertmanager:
        assert "SSL_CERT_FILE" in await failure_of(messenger.send(alertmanager.url, MESSAGE))
        monkeypatch.setenv("SSL_CERT_FILE", str(own_authority))
        await messenger.send(alertmanager.url, Message("", "", True, json.dumps([{"labels": labels}]).encode()))
        assert await asyncio.to_thread(until, alertmanager.alerts)
        assert alertmanager.alerts()[0]["labels"] == labels
        assert "HTTP status 400" in await failure_of(messenger.send(alertmanager.url, MESSAGE))
