"""The records that let any node continue an MQTT client: its persistent session, and a bridge's retained messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import islice
from typing import Any

import msgspec

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.passwords import account_id
from iotdb_cluster.common.errors import CallerError, Status

# These limits decide how a command is applied, so changing one needs a new cluster level.
SESSIONS_MAX = 100_000
RETAINED_TOPICS_MAX = 100_000
UNRELEASED_MAX = 150_000
KEY_BYTES = 12
VALUE_BYTES = 16
PACKET_ID_BYTES = 2
CHANGES_PER_COMMAND = 500
_RECORD_BYTES = KEY_BYTES + VALUE_BYTES


class RecordKind(IntEnum):
    """The subject of an MQTT record. The log stores these numbers."""

    SESSION = 0
    RETAINED = 1
    UNRELEASED = 2  # a QoS 2 message before PUBREL; since level 12


class RecordChange(msgspec.Struct, frozen=True, array_like=True):
    """Sets one of a user's MQTT records, or removes it if `value` is empty.

    It has no effect if the user's name belongs to another account than `account`, or if `expected` is not empty and
    differs from the record's value. Both conditions protect against a change that arrives late.
    """

    kind: RecordKind
    user: str
    key: bytes
    value: bytes
    account: str = ""
    expected: bytes = b""


def account_of(auth: AuthState, user: str) -> str | None:
    """Return the identity of a user's account, or None. That of the administrator is empty, since it cannot change."""
    if user == auth.administrator:
        return ""
    hashed = auth.password_of(user)
    return None if hashed is None else account_id(hashed)


class RecordSet:
    """Values of a fixed size by user and key. Beyond `size_max`, the user with the most loses those written first.

    A record is kept together with its key as one string of bytes, so that a snapshot only has to join them.
    """

    key_bytes = KEY_BYTES

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._by_user: dict[str, dict[bytes, bytes]] = {}
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def get(self, user: str, key: bytes) -> bytes:
        """Return the value of a record, which is empty if there is none."""
        records = self._by_user.get(user)
        return b"" if records is None else records.get(key, b"")[self.key_bytes :]

    def items(self) -> Iterator[tuple[str, bytes, bytes]]:
        """Yield the user, key and value of each record. The set may change meanwhile."""
        for user in list(self._by_user):
            for key in list(self._by_user.get(user, ())):
                if value := self.get(user, key):
                    yield user, key, value

    def users(self) -> list[str]:
        return list(self._by_user)

    def put(self, user: str, key: bytes, value: bytes) -> None:
        """Set a record, or remove it if the value is empty."""
        records = self._by_user.setdefault(user, {})
        self._size -= records.pop(key, None) is not None
        if value:
            records[key] = key + value
            self._size += 1
        elif not records:
            del self._by_user[user]

    def remove_user(self, user: str) -> None:
        self._size -= len(self._by_user.pop(user, ()))

    def trim(self) -> list[tuple[str, bytes]]:
        """Remove the records that exceed the limit, and return their users and keys."""
        removed = []
        while self._size > self._size_max:
            user = max(self._by_user, key=lambda name: (len(self._by_user[name]), name))
            for key in list(islice(self._by_user[user], self._size - self._size_max)):
                self.put(user, key, b"")
                removed.append((user, key))
        return removed

    def dump(self) -> tuple[list[tuple[str, int]], bytes]:
        """Return the users with their numbers of records, and the records in that order."""
        users = sorted(self._by_user)
        counts = [(user, len(self._by_user[user])) for user in users]
        return counts, b"".join([b"".join(self._by_user[user].values()) for user in users])

    def load(self, counts: Iterable[Any], data: bytes) -> None:
        """Add the records that `dump` returned."""
        records = (data[start : start + _RECORD_BYTES] for start in range(0, len(data), _RECORD_BYTES))
        for user, count in counts:
            self._by_user[user] = {record[: self.key_bytes]: record for record in islice(records, count)}
            self._size += count


class UnreleasedRecords(RecordSet):
    """Records whose key is that of a session, followed by a packet id. Their values are shorter by as much."""

    key_bytes = KEY_BYTES + PACKET_ID_BYTES

    def __init__(self, size_max: int) -> None:
        super().__init__(size_max)
        self._by_session: dict[str, dict[bytes, set[bytes]]] = {}

    def keys_of(self, user: str, session: bytes) -> list[bytes]:
        return sorted(self._by_session.get(user, {}).get(session, ()))

    def put(self, user: str, key: bytes, value: bytes) -> None:
        super().put(user, key, value)
        sessions = self._by_session.setdefault(user, {})
        keys = sessions.setdefault(key[:KEY_BYTES], set())
        if value:
            keys.add(key)
            return
        keys.discard(key)
        if not keys:
            del sessions[key[:KEY_BYTES]]
        if not sessions:
            del self._by_session[user]

    def remove_session(self, user: str, session: bytes) -> None:
        for key in self.keys_of(user, session):
            self.put(user, key, b"")

    def remove_user(self, user: str) -> None:
        super().remove_user(user)
        self._by_session.pop(user, None)

    def load(self, counts: Iterable[Any], data: bytes) -> None:
        super().load(counts, data)
        for user, key, _ in self.items():
            self._by_session.setdefault(user, {}).setdefault(key[:KEY_BYTES], set()).add(key)


class MqttRecords:
    """A set of records for each `RecordKind`. `coordinator.mqtt` defines their values."""

    def __init__(self) -> None:
        self.unreleased = UnreleasedRecords(UNRELEASED_MAX)
        self._sets = RecordSet(SESSIONS_MAX), RecordSet(RETAINED_TOPICS_MAX), self.unreleased

    def __bool__(self) -> bool:
        return any(self._sets)

    def __getitem__(self, kind: RecordKind) -> RecordSet:
        return self._sets[kind]

    def apply(self, changes: Sequence[RecordChange], auth: AuthState) -> None:
        """Apply changes in order. Raises CallerError, and changes nothing, if one of them is malformed."""
        if not all(map(self._is_well_formed, changes)):
            raise CallerError(Status.INTERNAL_SERVER_ERROR, "an MQTT record has the wrong size")
        accounts = {user: account_of(auth, user) for user in {change.user for change in changes}}
        for change in changes:
            records = self._sets[change.kind]
            is_current = not change.expected or change.expected == records.get(change.user, change.key)
            if is_current and change.account == accounts[change.user]:
                self._put(change)
        for user, key in self._sets[RecordKind.SESSION].trim():
            self.unreleased.remove_session(user, key)
        self._sets[RecordKind.RETAINED].trim()
        self.unreleased.trim()

    def _is_well_formed(self, change: RecordChange) -> bool:
        key_bytes = self._sets[change.kind].key_bytes
        return len(change.key) == key_bytes and len(change.value) in (0, _RECORD_BYTES - key_bytes)

    def _put(self, change: RecordChange) -> None:
        """Apply a change. Unreleased messages exist only as long as their session."""
        has_session = self._sets[RecordKind.SESSION].get(change.user, change.key[:KEY_BYTES])
        if change.kind is not RecordKind.UNRELEASED or has_session:
            self._sets[change.kind].put(change.user, change.key, change.value)
        if change.kind is RecordKind.SESSION and not change.value:
            self.unreleased.remove_session(change.user, change.key)

    def as_changes(self) -> Iterator[RecordChange]:
        """Yield changes that create these records. They name no account yet."""
        for kind in RecordKind:
            for user, key, value in self._sets[kind].items():
                yield RecordChange(kind, user, key, value)

    def remove_user(self, user: str) -> None:
        for records in self._sets:
            records.remove_user(user)

    def remove_replaced_users(self, before: AuthState, after: AuthState) -> None:
        """Remove the records of the users whose names belong to other accounts in `after`."""
        for user in {user for records in self._sets for user in records.users()}:
            if account_of(before, user) != account_of(after, user):
                self.remove_user(user)

    def dump(self) -> tuple[list[Any], list[bytes]]:
        """Return a JSON value and buffers."""
        sets = self._sets if self.unreleased else self._sets[:-1]  # as in releases before level 12
        dumps = [records.dump() for records in sets]
        return [counts for counts, _ in dumps], [data for _, data in dumps]

    @classmethod
    def load(cls, counts: Sequence[Any], buffers: Sequence[memoryview]) -> MqttRecords:
        loaded = cls()
        for records, user_counts, data in zip(loaded._sets, counts, buffers, strict=False):
            records.load(user_counts, bytes(data))
        return loaded
