"""The server that gets the messages of the edge's alerts."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from http import HTTPStatus
from typing import Any, Protocol

from tests.support.message_sinks import WebhookSink
from tests.support.recorded_messages import RecordingMessenger


class Webhook(Protocol):
    url: str

    def bodies(self, first: int = 0) -> list[Any]:
        """Return the messages that have arrived, from a position on."""

    def failing(self, *, is_dead: bool) -> AbstractContextManager[None]:
        """Confirm no message during a block. Unless it `is_dead`, it fails at once, and may still get them."""


class SimulatedWebhook:
    """Implements `Webhook` for the nodes that have its `messenger`."""

    url = "https://hooks.example/night-shift"

    def __init__(self) -> None:
        self.messenger = RecordingMessenger()

    def bodies(self, first: int = 0) -> list[Any]:
        return [json.loads(message.body) for message in self.messenger.messages[self.url][first:]]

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
