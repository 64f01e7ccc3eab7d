"""The interface between the MQTT port and the cluster's records of sessions and retained messages."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple, Protocol

RECEIPT_BYTES = 14  # what the cluster records of a QoS 2 message before PUBREL


class Login(Protocol):
    """The parts of a `rpc.handler.Session` that identify an MQTT connection."""

    id: int
    user: str

    @property
    def has_ended(self) -> bool: ...

    def require_open(self) -> None: ...


class Resumption(Enum):
    """Whether a client had a persistent session, and on which node it used it last."""

    NONE = auto()
    HERE = auto()
    ELSEWHERE = auto()


class RetainedMessage(NamedTuple):
    """A message with the retain flag. An empty payload clears its topic."""

    topic: str
    payload: bytes
    is_kept: bool = False  # it waits for REPLAY MQTT MESSAGES


class MqttClientStore(Protocol):
    """What the cluster remembers about the MQTT clients of each user. Call it on the node's event loop."""

    async def open_session(self, login: Login, client_id: str, expiry_s: int) -> Resumption:
        """Register a connection whose session outlives it by `expiry_s`. Raises CallerError if that is not durable."""
        ...

    def close_session(self, login: Login, client_id: str, expiry_s: int) -> None:
        """Register the end of a connection that was opened with an expiry interval above 0."""
        ...

    async def load_receipts(self, login: Login, client_id: str) -> dict[int, bytes]:
        """Return the receipts of a persistent session by packet id. Raises CallerError."""
        ...

    async def save_receipts(self, login: Login, client_id: str, receipts: Mapping[int, bytes]) -> None:
        """Set receipts, and remove those that are empty. Raises CallerError if that is not durable."""
        ...

    async def clear_receipts(self, login: Login, client_id: str) -> None:
        """Remove all receipts of a session. Raises CallerError if that is not durable."""
        ...

    def find_repeats(self, login: Login, messages: Sequence[RetainedMessage]) -> list[bool]:
        """Return for each message whether it equals the previous retained message of its topic."""
        ...

    def remember_retained(self, login: Login, messages: Sequence[RetainedMessage]) -> None:
        """Record messages as the latest of their topics. Other nodes learn of them about a second later."""
        ...

    async def prepare_stop(self, draining: Awaitable[None]) -> None:
        """Await the port's last writes, commit the records, and wait for the other nodes that are doing the same."""
        ...
