"""The part of MQTT sessions that stays in one node's memory: their connections, and QoS 2 messages before PUBREL.

`coordinator.mqtt.sessions` decides whether a persistent session exists, and `receipts` saves its QoS 2 messages.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from hashlib import blake2b

from iotdb_cluster.server.mqtt.packets import Publish, Reason

IDLE_SESSIONS_MAX = 10_000  # with unreleased messages; the account with the most loses its oldest
UNRELEASED_GUARANTEED = 100  # QoS 2 messages that every session can remember
UNRELEASED_SHARED_MAX = 150_000  # further ones, of all sessions; beyond it, a session forgets its oldest
_DIGEST_BYTES = 16


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()


def message_digest(message: Publish) -> bytes:
    return _digest(b"%b\0%b" % (message.topic.encode(), message.payload))


@dataclass(slots=True)
class SharedCount:
    """The number of unreleased messages that the sessions of a port keep beyond their guarantees."""

    value: int = 0


class UnreleasedMessages:
    """The QoS 2 messages of a session that have their outcome, and that the client may still send again.

    The content is compared too, because a client that has lost its state reuses packet ids for new messages.
    """

    __slots__ = ("_awaiting_release", "_refused", "_shared")

    def __init__(self, shared: SharedCount) -> None:
        self._shared = shared
        # Both map packet ids to a digest and a reason code. In MQTT 5, no PUBREL follows a refusal.
        self._awaiting_release: OrderedDict[int, bytes] = OrderedDict()
        self._refused: dict[int, bytes] = {}

    def __bool__(self) -> bool:
        return bool(self._awaiting_release or self._refused)

    def outcome_of(self, message: Publish) -> Reason | None:
        """Return the outcome of the earlier copy of a QoS 2 message, or None if the message is new."""
        entry = self._awaiting_release.get(message.packet_id)
        if entry is None and message.is_resent:
            entry = self._refused.get(message.packet_id)
        return None if entry is None or entry[:-1] != message_digest(message) else Reason(entry[-1])

    def add(self, message: Publish, reason: Reason, *, expects_release: bool) -> None:
        self.release(message.packet_id)
        entry = message_digest(message) + bytes([reason])
        if not expects_release:
            self._refused[message.packet_id] = entry
            if len(self._refused) > UNRELEASED_GUARANTEED:
                del self._refused[next(iter(self._refused))]
            return
        self._awaiting_release[message.packet_id] = entry
        if len(self._awaiting_release) > UNRELEASED_GUARANTEED:
            self._shared.value += 1
            if self._shared.value > UNRELEASED_SHARED_MAX:
                self.release(next(iter(self._awaiting_release)))

    def release(self, packet_id: int) -> None:
        self._refused.pop(packet_id, None)
        if self._awaiting_release.pop(packet_id, None) and len(self._awaiting_release) >= UNRELEASED_GUARANTEED:
            self._shared.value -= 1

    def clear(self) -> None:
        self._shared.value -= max(0, len(self._awaiting_release) - UNRELEASED_GUARANTEED)
        self._awaiting_release.clear()
        self._refused.clear()


@dataclass(slots=True)
class MqttSessionState[T]:
    """One connection's use of a client identifier."""

    key: tuple[str, bytes]  # account, and digest of the client identifier
    owner: T
    unreleased: UnreleasedMessages


class MqttSessions[T]:
    """Sessions by account and client identifier, so that one user cannot disconnect the clients of another."""

    def __init__(self) -> None:
        self._connected: dict[tuple[str, bytes], MqttSessionState[T]] = {}
        self._idle: dict[str, dict[bytes, UnreleasedMessages]] = {}
        self._idle_count = 0
        self._shared = SharedCount()

    def owner(self, account: str, client_id: str) -> T | None:
        """Return the connection that uses a client identifier."""
        state = self._connected.get((account, _digest(client_id.encode())))
        return None if state is None else state.owner

    def attach(self, account: str, client_id: str, owner: T) -> MqttSessionState[T]:
        """Give a client identifier to a new connection, together with the unreleased messages of the previous one."""
        key = account, _digest(client_id.encode())
        previous = self._connected.get(key)
        unreleased = self._take_idle(*key) if previous is None else previous.unreleased
        if unreleased is None:
            unreleased = UnreleasedMessages(self._shared)
        state = self._connected[key] = MqttSessionState(key, owner, unreleased)
        return state

    def detach(self, state: MqttSessionState[T], *, persists: bool) -> None:
        """End the connection of a session."""
        if self._connected.get(state.key) is not state:
            return
        del self._connected[state.key]
        if not (persists and state.unreleased):
            state.unreleased.clear()
            return
        account, client = state.key
        self._idle.setdefault(account, {})[client] = state.unreleased
        self._idle_count += 1
        if self._idle_count > IDLE_SESSIONS_MAX:
            account = max(self._idle, key=lambda name: len(self._idle[name]))
            client, oldest = next(iter(self._idle[account].items()))
            oldest.clear()
            self._take_idle(account, client)

    def _take_idle(self, account: str, client: bytes) -> UnreleasedMessages | None:
        unreleased = self._idle.get(account, {}).pop(client, None)
        if unreleased is not None:
            self._idle_count -= 1
            if not self._idle[account]:
                del self._idle[account]
        return unreleased
