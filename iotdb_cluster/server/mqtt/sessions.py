"""The state of MQTT client identifiers. It is kept in the memory of one node and is not replicated."""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Generic, TypeVar

from iotdb_cluster.server.mqtt.packets import Connect, Publish

SESSIONS_KEPT_MAX = 10_000  # without a connection; the account with the most loses its oldest
UNRELEASED_MAX = 100  # QoS 2 messages of a session that are recognized as duplicates; older ones are written again
T = TypeVar("T")


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()


def _message_digest(message: Publish) -> bytes:
    return _digest(b"%b\0%b" % (message.topic.encode(), message.payload))


@dataclass(slots=True)
class MqttSessionState(Generic[T]):
    """The state of one client identifier.

    `unreleased` maps packet ids to the digests of QoS 2 messages that are stored and wait for PUBREL.
    """

    key: tuple[str, bytes]  # account, and digest of the client identifier
    owner: T | None
    persists: bool
    unreleased: dict[int, bytes] = field(default_factory=dict)

    def is_duplicate(self, message: Publish) -> bool:
        """Return whether a QoS 2 message is already stored.

        The content is compared too, because a client that has lost its state reuses packet ids for new messages.
        """
        stored_digest = self.unreleased.get(message.packet_id) if message.qos == 2 else None
        return stored_digest is not None and stored_digest == _message_digest(message)

    def await_release(self, message: Publish) -> None:
        self.unreleased[message.packet_id] = _message_digest(message)
        if len(self.unreleased) > UNRELEASED_MAX:
            del self.unreleased[next(iter(self.unreleased))]


class MqttSessions(Generic[T]):
    """Sessions by account and client identifier, so that one user cannot disconnect the clients of another."""

    def __init__(self) -> None:
        self._connected: dict[tuple[str, bytes], MqttSessionState[T]] = {}
        self._idle: dict[str, dict[bytes, MqttSessionState[T]]] = {}
        self._idle_count = 0

    def owner(self, account: str, client_id: str) -> T | None:
        """Return the connection that uses a client identifier."""
        state = self._connected.get((account, _digest(client_id.encode())))
        return None if state is None else state.owner

    def attach(
        self, connect: Connect, account: str, client_id: str, owner: T
    ) -> tuple[MqttSessionState[T], bool, T | None]:
        """Return the session of a new connection, whether it is a resumed one, and the connection that it replaces."""
        key = account, _digest(client_id.encode())
        previous = self._connected.get(key) or self._take_idle(*key)
        state = self._connected[key] = MqttSessionState(key, owner, connect.persists)
        if previous is None:
            return state, False, None
        resumed = connect.resumes and previous.persists
        if resumed:
            state.unreleased = previous.unreleased
        return state, resumed, previous.owner

    def detach(self, state: MqttSessionState[T]) -> None:
        """End the connection of a session."""
        state.owner = None
        if self._connected.get(state.key) is not state:
            return
        del self._connected[state.key]
        if state.persists:
            account, client = state.key
            self._idle.setdefault(account, {})[client] = state
            self._idle_count += 1
            if self._idle_count > SESSIONS_KEPT_MAX:
                self._take_idle(*next(iter(max(self._idle.values(), key=len).values())).key)

    def _take_idle(self, account: str, client: bytes) -> MqttSessionState[T] | None:
        state = self._idle.get(account, {}).pop(client, None)
        if state is not None:
            self._idle_count -= 1
            if not self._idle[account]:
                del self._idle[account]
        return state
