"""The calls of Apprise. They block, as does its import, which a node without such receivers never needs."""

from __future__ import annotations

import ssl
import threading
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlencode

from iotdb_cluster.runtime.messengers import (
    ONLY_RECIPIENT,
    DeliveryError,
    Destination,
    InvalidUrl,
    Message,
)
from iotdb_cluster.server.messages.apprise_logs import observed_logs
from iotdb_cluster.server.messages.failures import SOCKET_WAIT_S_MAX, Failure
from iotdb_cluster.server.messages.plain_text import SENDER_NAME, one_line
from iotdb_cluster.server.messages.services import Service
from iotdb_cluster.server.messages.urls import ESCAPE_ADVICE, address_of, check_recipient_count, split_server_url

if TYPE_CHECKING:
    from apprise import NotifyBase

RATE_LIMIT_PAUSE_MS = 60_000  # Apprise does not pass on the pause that a service asks for
TITLE_MARKUP_CHARS = 16  # that Apprise may add when it joins the title and the text

_loading = threading.Lock()  # Apprise imports its plugins on first use, and concurrent circular imports can fail


def describe(service: Service, url: str) -> Destination:
    """Return the destination of a URL. Raises InvalidUrl."""
    return Destination(_description(service, url), tuple(_recipients(service, _plugin(service, url))))


def deliver(service: Service, url: str, message: Message, recipient: str) -> None:
    """Send a message once to one recipient. Raises DeliveryError."""
    if (incident := message.incident) is None:
        _deliver(service, url, message, recipient)
        return
    for action in ["trigger"] * incident.opens + ["resolve"] * incident.closes:
        _deliver(service, url, message, recipient, action=action, dedup=incident.key)


def _deliver(service: Service, url: str, message: Message, recipient: str, **options: str) -> None:
    plugin = _plugin(service, url, **options)
    if recipient != ONLY_RECIPIENT:
        chosen_list, entry = _recipients(service, plugin)[recipient]
        for name in service.recipient_lists:
            setattr(plugin, name, [entry] if name == chosen_list else [])
    with observed_logs() as observed:
        try:
            is_sent = _notify(service, plugin, message)
        finally:
            del plugin  # Matrix logs out in its destructor, which must run on this thread
    if not is_sent:
        advice = f"check the token and the recipients in {service.form}"
        failure = observed.failure or Failure(f"it did not accept the message: {advice}")
        raise DeliveryError(
            f"cannot send to {f'{recipient} of ' if recipient else ''}{_description(service, url)}: {failure.reason}",
            failure.kind,
            retry_after_ms=RATE_LIMIT_PAUSE_MS if observed.status == 429 else 0,
        )


def _plugin(service: Service, url: str, **options: str) -> NotifyBase:
    """Return the plugin for a URL. Raises InvalidUrl unless Apprise has taken all of it as it is written."""
    query = urlencode({**service.fixed_options, **options, "cto": SOCKET_WAIT_S_MAX, "rto": SOCKET_WAIT_S_MAX})
    with _loading, observed_logs() as observed:
        import apprise

        asset = apprise.AppriseAsset(
            app_id=SENDER_NAME,
            app_desc=SENDER_NAME,
            app_url="",
            image_url_mask="",
            image_url_logo="",
            image_path_mask=False,
            allow_path="",  # no local file, even if an allowed option should come to name one
            allow_templates=False,
            pgp_autogen=False,
            pem_autogen=False,
            http_redirects=False,
            interpret_emojis=False,
            interpret_escapes=False,
        )
        apprise.Apprise.instantiate(f"{service.schemes[0]}://", asset=asset)  # loads the plugins, which may warn
        observed.has_warned = False
        plugin = apprise.Apprise.instantiate(f"{url}{'&' if '?' in url else '?'}{query}", asset=asset)
        parsed = apprise.NotifyBase.parse_url(url, verify_host=False) or {}
    if plugin is None or (service.has_server and not _has_same_server(service, url, parsed)):
        raise InvalidUrl(f"the URL is incomplete or has an invalid value: write {service.form}; {ESCAPE_ADVICE}")
    if observed.has_warned:  # as it does for each part that it ignores
        raise InvalidUrl(f"the URL has an invalid recipient or value: write {service.form}")
    if service.needs_recipient and not any(getattr(plugin, name) for name in service.recipient_lists):
        raise InvalidUrl(f"the URL has no recipient: write {service.form}")
    if "matrix" in service.schemes:
        _restrict_matrix(service, plugin)
    return plugin


def _has_same_server(service: Service, url: str, parsed: dict[str, Any]) -> bool:
    """Return whether Apprise reads the login, the host and the port of a URL as the standard library does."""
    parts = split_server_url(url, service.form)
    own = unquote(parts.username or ""), unquote(parts.password or ""), parts.hostname, parts.port
    host = (parsed.get("host") or "").strip("[]").lower()
    return own == (parsed.get("user") or "", parsed.get("password") or "", host, parsed.get("port"))


def _restrict_matrix(service: Service, plugin: Any) -> None:
    # With a password, each message would log in, which a server allows only a few times. A user needs a new room.
    if plugin.user or not plugin.password or plugin.users:
        raise InvalidUrl(f"Matrix needs an access token instead of a password, and a room: write {service.form}")
    plugin._room_create = lambda _room: None


def _recipients(service: Service, plugin: NotifyBase) -> dict[str, tuple[str, object]]:
    """Return each recipient's list in the plugin, and its entry there. It is named by position: it can be a secret."""
    entries = [(name, entry) for name in service.recipient_lists for entry in getattr(plugin, name)]
    check_recipient_count(len(entries))
    if len(entries) <= 1:
        return {ONLY_RECIPIENT: ("", None)}
    return {f"recipient {position}": entry for position, entry in enumerate(entries, 1)}


def _description(service: Service, url: str) -> str:
    address = address_of(split_server_url(url, service.form)) if service.has_server else ""
    # A token that is written in the place of the host has no dot and no port.
    return f"{url.partition('://')[0].lower()}://{address if '.' in address or ':' in address else ''}"


def _notify(service: Service, plugin: NotifyBase, message: Message) -> bool:
    from apprise import NotifyFormat, NotifyType

    # Plugins pass this to `requests`, which takes a path in place of its own list of authorities.
    if plugin.verify_certificate:
        paths = ssl.get_default_verify_paths()
        plugin.verify_certificate = paths.cafile or paths.capath or True  # type: ignore[assignment]

    limit = service.chars_max or plugin.body_maxlen
    title = service.escape_title(one_line(message.title)[: limit // 4])
    room = limit - len(title) - TITLE_MARKUP_CHARS
    texts = [service.escape_text(text) for text in (message.text, *message.shorter_texts)]
    sizes = [len(text.encode()) if plugin.maxlen_in_bytes else len(text) for text in texts]
    text = next((text for text, size in zip(texts, sizes, strict=True) if size <= room), texts[-1][:room])

    # `Apprise.notify` would use a shared pool, whose threads delay each other and the end of the process.
    return plugin.notify(
        body=text or title,
        title=title,
        notify_type=NotifyType.FAILURE if message.is_bad_news else NotifyType.SUCCESS,
        body_format=None if service.is_verbatim else NotifyFormat.TEXT,
    )
