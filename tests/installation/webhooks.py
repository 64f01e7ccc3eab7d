"""The server that gets the messages of the edge's alerts."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from http import HTTPStatus
from typing import Any, Protocol

from iotdb_cluster.runtime.messengers import DeliveryError
from tests.support.message_sinks import WebhookSink
from tests.support.recorded_messages import RecordingMessenger

FIRST_RECIPIENT, SECOND_RECIPIENT = "anna", "bert"


class Webhook(Protocol):
    url: str

    def bodies(self, first: int = 0) -> list[Any]:
        """Return the messages that have arrived, from a position on."""

    def failing(self, *, is_dead: bool) -> AbstractContextManager[None]:
        """Confirm no message during a block. Unless it `is_dead`, it fails at once, and may still get them."""


class SimulatedWebhook:
    """Implements `Webhook` for the nodes that have its `messenger`. Its `bodies` are those of one recipient of two."""

    url = f"https://hooks.example/night-shift?to={FIRST_RECIPIENT},{SECOND_RECIPIENT}"

    def __init__(self) -> None:
        self.messenger = RecordingMessenger()

    def bodies(self, first: int = 0, recipient: str = FIRST_RECIPIENT) -> list[Any]:
        return [json.loads(message.body) for message in self.messenger.messages[recipient][first:]]

    @contextmanager
    def refusing_second(self) -> Iterator[None]:
        """Accept the messages of only the first recipient during a block."""
        accepts = self.messenger.refuse
        self.messenger.refuse = lambda name, _: DeliveryError("mailbox full") if name == SECOND_RECIPIENT else None
        yield
        self.messenger.refuse = accepts

    @contextmanager
    def failing(self, *, is_dead: bool) -> Iterator[None]:
        urls = self.messenger.dead if is_dead else self.messenger.forgetful
        urls.add(self.url)
        yield
        urls.remove(self.url)


class LoopbackWebhook:
    """Implements `Webhook`."""

    def __init__(self, sink: WebhookSink) -> None:
        self.url = sink.url
        self._sink = sink

    def bodies(self, first: int = 0) -> list[Any]:
        return self._sink.bodies[first:]

    @contextmanager
    def failing(self, *, is_dead: bool) -> Iterator[None]:
        self._sink.hangs, self._sink.status = is_dead, HTTPStatus.BAD_GATEWAY
        yield
        self._sink.hangs, self._sink.status = False, HTTPStatus.OK
