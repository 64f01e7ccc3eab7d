"""The `Messenger` of a real node."""

from __future__ import annotations

import os
from collections.abc import Sequence

from iotdb_cluster.runtime.messengers import Destination, InvalidUrl, Message, ReceiverKind
from iotdb_cluster.runtime.world import Workers
from iotdb_cluster.server.messages.service_sender import SERVICE_SEND_S_MAX, ServiceSender
from iotdb_cluster.server.messages.webhooks import WEBHOOK_SEND_S_MAX, WebhookSender

URL_CHARS_MAX = 4_096


class NetworkMessenger:
    """A `Messenger` that opens a connection for each message, so has nothing to close. Use it on one event loop."""

    def __init__(
        self,
        workers: Workers,
        *,
        webhook_timeout_s: float = WEBHOOK_SEND_S_MAX,
        service_timeout_s: float = SERVICE_SEND_S_MAX,
    ) -> None:
        # The HTTP clients would replace a URL's login by one of the machine, and have no other switch for that.
        os.environ["NETRC"] = os.devnull
        self._webhooks = WebhookSender(workers, webhook_timeout_s)
        self._services = ServiceSender(service_timeout_s)

    async def check(self, url: str) -> Destination:
        return await (self._webhooks if self._takes_json(url) else self._services).check(url)

    async def send(self, url: str, message: Message, recipients: Sequence[str] | None = None) -> None:
        if self._takes_json(url):
            await self._webhooks.send(url, message)
        else:
            await self._services.send(url, message, recipients)

    def _takes_json(self, url: str) -> bool:
        if len(url) > URL_CHARS_MAX:
            raise InvalidUrl(f"the URL is too long: write at most {URL_CHARS_MAX} characters")
        if " " in url or not url.isprintable():
            raise InvalidUrl("the URL has a space or a control character: remove it, or write a space as %20")
        return ReceiverKind.of(url) in (ReceiverKind.WEBHOOK, ReceiverKind.ALERTMANAGER)
