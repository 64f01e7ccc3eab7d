"""The interface through which a node sends messages to the receivers of alerts."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple, Protocol

ONLY_RECIPIENT = ""  # of a URL that does not list several


class FailureKind(Enum):
    """What can end a failure: time, an operator's action, or a message with less or other content."""

    PASSING = auto()
    LASTING = auto()
    CONTENT = auto()


class DeliveryError(Exception):
    """A message may not have reached its recipients, except for those in `accepted`.

    The text is for an operator, and has no part of a secret. The receiver has asked for a pause of `retry_after_ms`.
    """

    def __init__(
        self,
        text: str,
        kind: FailureKind = FailureKind.PASSING,
        *,
        retry_after_ms: float = 0,
        accepted: Collection[str] = (),
    ) -> None:
        super().__init__(text)
        self.kind = kind
        self.retry_after_ms = retry_after_ms
        self.accepted = frozenset(accepted)


class InvalidUrl(DeliveryError):
    """A receiver's URL is incomplete, ambiguous or not allowed."""

    def __init__(self, text: str) -> None:
        super().__init__(text, FailureKind.LASTING)


class ReceiverKind(StrEnum):
    """The format that a receiver takes. A `SERVICE`, such as email or a chat, takes a title and a text."""

    WEBHOOK = "webhook"
    ALERTMANAGER = "alertmanager"
    PAGERDUTY = "pagerduty"
    SERVICE = "service"

    @classmethod
    def of(cls, url: str) -> ReceiverKind:
        match url.partition("://")[0].lower():
            case "http" | "https":
                return cls.WEBHOOK
            case "alertmanager" | "alertmanagers":
                return cls.ALERTMANAGER
            case "pagerduty":
                return cls.PAGERDUTY
        return cls.SERVICE

    @property
    def keeps_incidents(self) -> bool:
        """Whether the receiver keeps each episode open until it is told of the end."""
        return self in (ReceiverKind.ALERTMANAGER, ReceiverKind.PAGERDUTY)


class Destination(NamedTuple):
    """The `address` of a URL without its secrets, and the names of its recipients."""

    address: str
    recipients: tuple[str, ...] = (ONLY_RECIPIENT,)


class Incident(NamedTuple):
    """What a message does to the incident with a `key` in PagerDuty. One that opens and closes it reports the past."""

    key: str
    opens: bool
    closes: bool


@dataclass(frozen=True, slots=True)
class Message:
    """A message in plain text. `body` is the JSON for a webhook or for Alertmanager, and otherwise empty.

    A service with a limit on the length gets the first of `text` and `shorter_texts` that fits.
    """

    title: str
    text: str
    is_bad_news: bool
    body: bytes = b""
    shorter_texts: tuple[str, ...] = ()
    incident: Incident | None = None


class Messenger(Protocol):
    """Sends messages. A call that waits for one receiver delays no other call."""

    async def check(self, url: str) -> Destination:
        """Return the destination of a URL, and connect nowhere. Raises DeliveryError."""
        ...

    async def send(self, url: str, message: Message, recipients: Sequence[str] | None = None) -> None:
        """Send a message once, within a limited time, by default to all recipients. Raises DeliveryError."""
        ...


class NoMessenger:
    """The `Messenger` of a process that cannot connect to receivers."""

    async def check(self, url: str) -> Destination:
        raise DeliveryError(f"this process cannot send messages to a {ReceiverKind.of(url)}")

    async def send(self, url: str, message: Message, recipients: Sequence[str] | None = None) -> None:  # noqa: ARG002
        raise DeliveryError(f"this process cannot send '{message.title}' to a {ReceiverKind.of(url)}")
