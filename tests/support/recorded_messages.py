"""A messenger for simulated nodes, which records messages instead of sending them."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from iotdb_cluster.runtime.messengers import ONLY_RECIPIENT, DeliveryError, Destination, Message

TIMEOUT_S = 15


class RecordingMessenger:
    """Records the `messages` by URL. Those to `dead` URLs time out, and those to `forgetful` ones fail on arrival.

    A URL that ends with `?to=a,b` has these recipients, and the messages of each are also recorded by its name.
    `refuse` returns the error for a recipient that does not accept a message.
    """

    def __init__(self) -> None:
        self.messages: defaultdict[str, list[Message]] = defaultdict(list)
        self.dead: set[str] = set()
        self.forgetful: set[str] = set()
        self.refuse: Callable[[str, Message], DeliveryError | None] = lambda _recipient, _message: None
        self.attempts: list[str] = []  # the recipients

    async def check(self, url: str) -> Destination:
        scheme, separator, rest = url.partition("://")
        if not separator:
            raise DeliveryError("the URL has no scheme")
        recipients = url.partition("?to=")[2].split(",") if "?to=" in url else [ONLY_RECIPIENT]
        return Destination(f"{scheme}://{rest.partition('/')[0]}", tuple(recipients))

    async def send(self, url: str, message: Message, recipients: Sequence[str] | None = None) -> None:
        recipients = recipients or (await self.check(url)).recipients
        self.attempts += recipients
        if url in self.dead:
            await asyncio.sleep(TIMEOUT_S)
            raise DeliveryError(f"no response for {TIMEOUT_S} s")
        errors = {name: error for name in recipients if (error := self.refuse(name, message))}
        accepted = [name for name in recipients if name not in errors]
        for key in [url, *filter(None, accepted)] if accepted else ():
            self.messages[key].append(message)
        await asyncio.sleep(0.05)
        for error in errors.values():
            error.accepted = frozenset(accepted)
            raise error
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
