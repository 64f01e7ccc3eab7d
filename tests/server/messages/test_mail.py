"""Email, against a mail server on loopback."""

import pytest

from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind, Message
from tests.server.messages.failing import failure_of
from tests.support.message_sinks import SmtpSink
from tests.support.write_interfaces import reserved_port

MESSAGE = Message("warm", f"4 °C in <b>f7</b>\n.\nhttps://db.example.com/?{'a=1&' * 300}", True)
ADDRESSES = "from=iotdb@example.com&to=shift@example.com"


async def test_all_recipients_share_one_mail_in_plain_text(messenger):
    with SmtpSink() as sink:
        url = f"{sink.url};a+b@example.com,c@example.com&cc=boss@example.com&bcc=audit@example.com&name=K%C3%BChlhaus"
        address, recipients = await messenger.check(url)
        await messenger.send(url, MESSAGE)
    (mail,) = sink.mails
    assert address == f"mailto://127.0.0.1:{sink.port}"
    names = "shift", "a+b", "c", "boss", "audit"
    assert list(recipients) == mail.recipients == [f"{name}@example.com" for name in names]
    assert (mail.sender, mail.message["From"]) == ("iotdb@example.com", "Kühlhaus <iotdb@example.com>")
    assert "audit" not in str(mail.message)
    assert (mail.message.get_content_type(), mail.text) == ("text/plain", MESSAGE.text)


async def test_a_title_adds_no_header_and_no_encoded_word(messenger):
    with SmtpSink() as sink:
        await messenger.send(sink.url, Message("=?utf-8?q?=3Cb=3E?=\r\nBcc: x@example.com", "text", True))
    assert sink.mails[0].subject.replace("\N{ZERO WIDTH SPACE}", "") == "=?utf-8?q?=3Cb=3E?= Bcc: x@example.com"
    assert sink.mails[0].recipients == ["shift@example.com"]


async def test_a_refused_recipient_is_named_and_can_get_the_mail_alone(messenger):
    with SmtpSink() as sink:
        url = f"{sink.url};gone@example.com"
        sink.unknown_recipients.add("gone@example.com")
        with pytest.raises(DeliveryError, match=r"gone@example.com \(SMTP status 550\)") as raised:
            await messenger.send(url, MESSAGE)
        sink.unknown_recipients.clear()
        await messenger.send(url, MESSAGE, ["gone@example.com"])
    assert (raised.value.accepted, raised.value.kind) == ({"shift@example.com"}, FailureKind.LASTING)
    assert [mail.recipients for mail in sink.mails] == [["shift@example.com"], ["gone@example.com"]]


@pytest.mark.parametrize(("kind", "option"), [("starttls", ""), ("tls", "&mode=ssl")])
async def test_a_mail_with_tls_and_a_login(messenger, tls, authority, monkeypatch, kind, option):
    with SmtpSink(login=("me@example.com", "P@a:SECRET/1"), **{kind: tls}) as sink:
        url = f"mailtos://me@example.com:P@a:SECRET%2F1@127.0.0.1:{sink.port}?{ADDRESSES}{option}"
        assert "certificate is not accepted" in await failure_of(messenger.send(url, MESSAGE))
        await messenger.send(f"{url}&verify=no", MESSAGE)
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
        assert "login was refused" in await failure_of(messenger.send(url.replace("%2F1", "2"), MESSAGE))
        await messenger.send(url, MESSAGE)
    assert len(sink.mails) == 2


async def test_the_sender_is_by_default_the_user(messenger):
    with SmtpSink(login=("me@example.com", "x")) as sink:
        await messenger.send(f"mailto://me%40example.com:x@127.0.0.1:{sink.port}?to=shift@example.com", MESSAGE)
    assert sink.mails[0].sender == "me@example.com"


async def test_the_refusals_of_a_mail_server_are_explained(messenger):
    with SmtpSink() as sink, SmtpSink(login=("me", "x")) as strict, reserved_port() as port:
        sink.status = 451
        assert "SMTP status 451" in await failure_of(messenger.send(sink.url, MESSAGE))
        sink.unknown_recipients.add("shift@example.com")
        assert "the recipient shift@example.com" in await failure_of(messenger.send(sink.url, MESSAGE))
        assert "STARTTLS" in await failure_of(messenger.send(sink.url.replace("mailto", "mailtos"), MESSAGE))
        assert "needs a login" in await failure_of(messenger.send(strict.url, MESSAGE))
        for url in (f"mailto://me:SECRET@127.0.0.1:{port}?{ADDRESSES}", f"mmost://127.0.0.1:{port}/SECRET"):
            assert "Connection refused" in await failure_of(messenger.send(url, MESSAGE))


@pytest.mark.parametrize(
    ("start", "address"),
    [
        ("mailtos://db@example.com:48151@Smtp.example.com", "mailtos://smtp.example.com:587"),
        ("mailto://mail_relay", "mailto://mail_relay:25"),
        ("mailto://[::1]:2525/", "mailto://[::1]:2525"),
    ],
)
async def test_the_server_is_the_one_after_the_login(messenger, start, address):
    assert (await messenger.check(f"{start}?{ADDRESSES}")).address == address


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        (f"mailto://localhost?{ADDRESSES}&pgppub=SECRET", "use only"),
        (f"mailto://localhost?{ADDRESSES}&smtp=SECRET", "use only"),
        (f"mailto://localhost?{ADDRESSES}&to=SECRET@example.com", "repeats the option to"),
        (f"mailto://localhost?{ADDRESSES};müller@example.com", "address 2 of the option to"),
        (f"mailto://localhost?{ADDRESSES},SECRET.example.com", "address 2 of the option to"),
        (f"mailto://localhost?{ADDRESSES}&cc=SECRET.example.com", "address 1 of the option cc"),
        (f"mailto://localhost?{ADDRESSES}&cc=", "no value"),
        (f"mailto://localhost?{ADDRESSES}&mode=SECRET", "mode=ssl"),
        (f"mailto://localhost/SECRET@example.com?{ADDRESSES}", "no path"),
        (f"mailto://localhost?{ADDRESSES}{''.join(f',a{number}@b' for number in range(50))}", "at most 50"),
        ("mailto://localhost?from=iotdb@example.com", "a recipient"),
        (f"mailto://me:SECRET@relay?{ADDRESSES}", "without TLS"),
        (f"mailtos://SECRET@relay?{ADDRESSES}", "a user and a password"),
        (f"mailtos://SECRET:2026#north@relay?{ADDRESSES}", "%23"),
        (f"mailtos://SECRET:2026/north@relay?{ADDRESSES}", "%2F"),
        (f"mailtos://SECRET:2026?north@relay?{ADDRESSES}", "%3F"),
    ],
)
async def test_a_url_that_cannot_be_taken_literally_is_refused(messenger, url, advice):
    assert advice in await failure_of(messenger.check(url))
