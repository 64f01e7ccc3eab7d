"""Decides whether an MQTT client's persistent session exists, and ends the sessions that have expired.

A record names the node that the client used last. Only that node knows when the client disconnected, so it ends the
session. Disconnecting, and connecting to the same node again, therefore need no consensus.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.mqtt.records import RecordStore, record_key
from iotdb_cluster.meta.mqtt_records import RecordKind
from iotdb_cluster.rpc.mqtt_clients import Resumption
from iotdb_cluster.runtime.turns import paced

RENEWAL_MS = 12 * 3_600_000  # the record of a session in use is written again at this age
_SESSION = RecordKind.SESSION
_LAYOUT = struct.Struct(">IIq")


class _Record(NamedTuple):
    """The replicated part of a session. `used_ms` is a wall time at which the client was connected to `node`."""

    node: int
    expiry_s: int
    used_ms: int

    def is_abandoned(self, now_ms: int) -> bool:
        """Return whether the session has expired even if its node has been restarted or removed."""
        return now_ms > self.used_ms + 1000 * self.expiry_s + 2 * RENEWAL_MS


def unowned_record(now_ms: int) -> bytes:
    """Return a record that belongs to no node, so that the meta leader removes it after a day."""
    return _LAYOUT.pack(0, 0, now_ms)


@dataclass(slots=True)
class _Use:
    """A session's connections to this node. `opened_ms` is a wall time, and `closed_ms` a monotonic one."""

    expiry_s: int
    closed_ms: float
    opened_ms: int = 0
    connections: tuple[int, ...] = ()  # the ids of their logins

    def has_expired(self, monotonic_ms: float) -> bool:
        return not self.connections and monotonic_ms >= self.closed_ms + 1000 * self.expiry_s


class SessionKeeper:
    """The persistent sessions of the cluster, by user and client identifier."""

    def __init__(self, node: NodeContext, store: RecordStore) -> None:
        self._node = node
        self._clock = node.world.clock
        self._store = store
        self._uses: dict[tuple[str, bytes], _Use] = {}  # at most one for each connection and each record of this node

    def _record(self, user: str, key: bytes) -> _Record | None:
        value = self._store.get(_SESSION, user, key)
        return _Record(*_LAYOUT.unpack(value)) if value else None

    def _write(self, user: str, key: bytes, expiry_s: int) -> None:
        self._store.put(_SESSION, user, key, _LAYOUT.pack(self._node.id, expiry_s, self._clock.wall_ms()))

    async def open(self, user: str, client_id: str, login_id: int, expiry_s: int) -> Resumption:
        """Register a connection, and return what existed of its session. With `expiry_s` 0, the session ends.

        A new session is durable on return. Raises CallerError if it cannot be made so.
        """
        key = record_key(client_id)
        now_ms = self._clock.wall_ms()
        record = self._record(user, key)
        use = self._uses.get((user, key))
        resumption = self._resumption(record, use)
        if not expiry_s:
            self._uses.pop((user, key), None)
            if record is not None:
                self._store.put(_SESSION, user, key, b"")
            return resumption
        # A pending change may be the creation by an earlier attempt to connect, or may follow a removal.
        is_durable = record is not None and not self._store.is_pending(_SESSION, user, key)
        if record is None or record[:2] != (self._node.id, expiry_s) or now_ms - record.used_ms >= RENEWAL_MS:
            self._write(user, key, expiry_s)
        use = self._uses.setdefault((user, key), _Use(expiry_s, self._clock.monotonic_ms()))
        use.expiry_s = expiry_s
        use.opened_ms = now_ms
        use.connections += (login_id,)
        try:
            if not is_durable:
                await self._store.commit()
        except BaseException:
            self.close(user, client_id, login_id, expiry_s)
            raise
        return resumption

    def _resumption(self, record: _Record | None, use: _Use | None) -> Resumption:
        if record is None:
            return Resumption.NONE if use is None or not use.connections else Resumption.HERE
        if record.node != self._node.id:
            return Resumption.ELSEWHERE
        return Resumption.NONE if use is not None and use.has_expired(self._clock.monotonic_ms()) else Resumption.HERE

    def close(self, user: str, client_id: str, login_id: int, expiry_s: int) -> None:
        """Register the end of a connection to a persistent session. The client may have changed `expiry_s`."""
        key = record_key(client_id)
        if (use := self._uses.get((user, key))) is None or login_id not in use.connections:
            return
        use.connections = tuple(other for other in use.connections if other != login_id)
        use.closed_ms = self._clock.monotonic_ms()
        if not use.connections and expiry_s != use.expiry_s:
            use.expiry_s = expiry_s
            if (record := self._record(user, key)) is not None and record.node == self._node.id:
                if expiry_s:
                    self._write(user, key, expiry_s)
                else:
                    self._store.put(_SESSION, user, key, b"")

    def forget_user(self, user: str) -> None:
        self._uses = {name: use for name, use in self._uses.items() if name[0] != user}

    async def sweep(self) -> None:
        """Renew the records of the sessions in use, and remove those that have expired."""
        async for user, key in paced(list(self._uses)):
            if (use := self._uses.get((user, key))) is not None:
                self._review_use(user, key, use)
        async for user, key, value in paced(self._store.items(_SESSION)):
            if not self._store.is_pending(_SESSION, user, key) and self._has_expired(user, key, value):
                self._store.put(_SESSION, user, key, b"", expected=value)

    def _review_use(self, user: str, key: bytes, use: _Use) -> None:
        record = self._record(user, key)
        if record is None or self._clock.wall_ms() - record.used_ms >= RENEWAL_MS:
            must_write = bool(use.connections)
        else:  # the change of a node that the client has left can arrive late
            must_write = record.node != self._node.id and record.used_ms < use.opened_ms
        if must_write:
            self._write(user, key, use.expiry_s)
        elif not use.connections and (record is None or record.node != self._node.id):
            del self._uses[user, key]

    def _has_expired(self, user: str, key: bytes, value: bytes) -> bool:
        record = _Record(*_LAYOUT.unpack(value))
        is_abandoned = record.is_abandoned(self._clock.wall_ms())
        if record.node != self._node.id:
            return is_abandoned and self._node.meta.leads
        now_ms = self._clock.monotonic_ms()
        if (use := self._uses.get((user, key))) is None:  # after a restart, the period begins again
            use = self._uses[user, key] = _Use(record.expiry_s, now_ms)
        return use.has_expired(now_ms) or (is_abandoned and not use.connections)
