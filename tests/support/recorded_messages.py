"""A messenger for simulated nodes, which records messages instead of sending them."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from typing import Any

from iotdb_cluster.runtime.messengers import DeliveryError, Message

TIMEOUT_S = 15


class RecordingMessenger:
    """Records the `messages` by URL. Those to `dead` URLs time out, and those to `forgetful` ones fail on arrival."""

    def __init__(self) -> None:
        self.messages: defaultdict[str, list[Message]] = defaultdict(list)
        self.dead: set[str] = set()
        self.forgetful: set[str] = set()

    async def check(self, url: str) -> str:
        scheme, separator, rest = url.partition("://")
        if not separator:
            raise DeliveryError("the URL has no scheme")
        return f"{scheme}://{rest.partition('/')[0]}"

    async def send(self, url: str, message: Message) -> None:
        if url in self.dead:
            await asyncio.sleep(TIMEOUT_S)
            raise DeliveryError(f"no response for {TIMEOUT_S} s")
        self.messages[url].append(message)
        await asyncio.sleep(0.05)
        if url in self.forgetful:
            raise DeliveryError("the connection was lost")

    def bodies(self, url: str, kind: str | None = None) -> list[Any]:
        """Return the JSON of all messages to a URL, or of the webhook's messages of one type."""
        bodies = [json.loads(message.body) for message in self.messages[url]]
        return [body for body in bodies if kind is None or body["type"] == kind]

    def episodes(self, url: str, alert: str | None = None) -> list[dict[str, Any]]:
        """Return the episodes in all messages to a webhook, in their order."""
        bodies = [body for body in self.bodies(url, "episodes") if alert in (None, body["alert"])]
        return [episode for body in bodies for episode in body["episodes"]]
