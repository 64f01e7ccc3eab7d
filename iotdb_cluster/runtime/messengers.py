"""The interface through which a node sends messages to the receivers of alerts."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol


class DeliveryError(Exception):
    """A message may not have reached its receiver. The text is for an operator, and has no part of a secret."""


class ReceiverKind(StrEnum):
    """The format that a receiver takes. A `SERVICE`, such as email or a chat, takes a title and a text."""

    WEBHOOK = "webhook"
    ALERTMANAGER = "alertmanager"
    SERVICE = "service"

    @classmethod
    def of(cls, url: str) -> ReceiverKind:
        scheme = url.partition("://")[0].lower()
        if scheme in ("http", "https"):
            return cls.WEBHOOK
        return cls.ALERTMANAGER if scheme in ("alertmanager", "alertmanagers") else cls.SERVICE


@dataclass(frozen=True, slots=True)
class Message:
    """A message in plain text. `body` is the JSON for a webhook or for Alertmanager, and empty for a service."""

    title: str
    text: str
    is_bad_news: bool
    body: bytes = b""


class Messenger(Protocol):
    """Sends messages. A call that waits for one receiver delays no other call."""

    async def check(self, url: str) -> str:
        """Return a description of a URL without its secrets, and connect nowhere. Raises DeliveryError if invalid."""
        ...

    async def send(self, url: str, message: Message) -> None:
        """Send a message once, within a limited time. Raises DeliveryError."""
        ...


class NoMessenger:
    """The `Messenger` of a process that cannot connect to receivers."""

    async def check(self, url: str) -> str:
        raise DeliveryError(f"this process cannot send messages to a {ReceiverKind.of(url)}")

    async def send(self, url: str, message: Message) -> None:
        raise DeliveryError(f"this process cannot send '{message.title}' to a {ReceiverKind.of(url)}")
