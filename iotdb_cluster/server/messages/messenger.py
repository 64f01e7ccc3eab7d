"""The `Messenger` of a real node."""

from __future__ import annotations

from iotdb_cluster.runtime.messengers import DeliveryError, Message, ReceiverKind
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
        self._webhooks = WebhookSender(workers, webhook_timeout_s)
        self._services = ServiceSender(service_timeout_s)

    async def check(self, url: str) -> str:
        return await self._sender(url).check(url)

    async def send(self, url: str, message: Message) -> None:
        await self._sender(url).send(url, message)

    def _sender(self, url: str) -> WebhookSender | ServiceSender:
        if len(url) > URL_CHARS_MAX:
            raise DeliveryError(f"the URL is too long: write at most {URL_CHARS_MAX} characters")
        if " " in url or not url.isprintable():
            raise DeliveryError("the URL has a space or a control character: remove it, or write a space as %20")
        return self._services if ReceiverKind.of(url) is ReceiverKind.SERVICE else self._webhooks
