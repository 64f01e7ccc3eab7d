"""The calls of Apprise. They block, as does its import, which a node without such receivers never needs."""

from __future__ import annotations

import ssl
import threading
from typing import TYPE_CHECKING

from iotdb_cluster.runtime.messengers import DeliveryError, Message
from iotdb_cluster.server.messages.apprise_logs import observed_logs
from iotdb_cluster.server.messages.services import Service

if TYPE_CHECKING:
    from apprise import NotifyBase

SOCKET_WAIT_S_MAX = 15  # for a connection, and for each read
SENDER_NAME = "IoTDB"

_loading = threading.Lock()  # Apprise imports its plugins on first use, and concurrent circular imports can fail


def describe(service: Service, url: str) -> str:
    """Return a description of a URL without its secrets. Raises DeliveryError if it is invalid."""
    with observed_logs():
        return _description(service, url, _plugin(service, url))


def deliver(service: Service, url: str, message: Message) -> None:
    """Send a message once. Raises DeliveryError."""
    with observed_logs() as failure:
        plugin = _plugin(service, url)
        description = _description(service, url, plugin)
        try:
            is_sent = _notify(service, plugin, message)
        finally:
            del plugin  # Matrix logs out in its destructor, which must run on this thread
    if not is_sent:
        reason = (
            failure.reason or f"it did not accept the message: check the token and the recipients in {service.form}"
        )
        raise DeliveryError(f"cannot send to {description}: {reason}")


def _plugin(service: Service, url: str) -> NotifyBase:
    options = f"{service.fixed_options}&cto={SOCKET_WAIT_S_MAX}&rto={SOCKET_WAIT_S_MAX}"
    with _loading:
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
        plugin = apprise.Apprise.instantiate(f"{url}{'&' if '?' in url else '?'}{options}", asset=asset)
    if plugin is None or (_is_email(service) and not getattr(plugin, "targets", None)):
        advice = "in a login, write / ? # @ as %2F %3F %23 %40"
        raise DeliveryError(f"the URL is incomplete or has an invalid value: write {service.form}; {advice}")
    return plugin


def _is_email(service: Service) -> bool:
    return "mailto" in service.schemes


def _description(service: Service, url: str, plugin: NotifyBase) -> str:
    scheme = url.partition("://")[0].lower()
    host = getattr(plugin, "smtp_host", "") or plugin.host or ""
    # Even ntfy and Matrix have forms with a topic or a token in the place of the host. Those have no dot and no port.
    if not service.has_server or not ("." in host or plugin.port):
        return f"{scheme}://"
    return f"{scheme}://{host}:{plugin.port}" if plugin.port else f"{scheme}://{host}"


def _notify(service: Service, plugin: NotifyBase, message: Message) -> bool:
    from apprise import NotifyFormat, NotifyType

    # Plugins pass this to `requests`, which takes a path in place of its own list of authorities. Email uses the
    # system's anyway.
    if plugin.verify_certificate:
        paths = ssl.get_default_verify_paths()
        plugin.verify_certificate = paths.cafile or paths.capath or True  # type: ignore[assignment]

    title = service.escape_title(" ".join(message.title.split()))  # it may become a header
    text = service.escape_text(message.text) or title
    if service.chars_max is not None:
        title = title[: service.chars_max // 2]
        text = text[: service.chars_max - len(title) - len("\r\n")]

    # `Apprise.notify` would use a shared pool, whose threads delay each other and the end of the process.
    return plugin.notify(
        body=text,
        title=title,
        notify_type=NotifyType.FAILURE if message.is_bad_news else NotifyType.SUCCESS,
        body_format=None if service.is_verbatim else NotifyFormat.TEXT,
    )
