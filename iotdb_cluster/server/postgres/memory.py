"""Limits the memory that sessions keep between messages: prepared statements, portals and savepoints."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState

SESSION_BYTES_MAX = 32 * MIB
GUARANTEED_BYTES = 256 * KIB  # for each session, however much the others keep


@dataclass(slots=True)
class PortMemory:
    """The memory that all sessions of a port keep."""

    bytes_max: int
    used_bytes: int = 0


class SessionMemory:
    """The memory that one session keeps, by object."""

    def __init__(self, port: PortMemory) -> None:
        self._port = port
        self._sizes: dict[Hashable, int] = {}
        self._used_bytes = 0

    def resize(self, key: Hashable, size: int) -> None:
        """Record an object's size; 0 releases it. Raises PostgresError if it may not grow."""
        port, growth = self._port, size - self._sizes.get(key, 0)
        limit = SESSION_BYTES_MAX if port.used_bytes + growth <= port.bytes_max else GUARANTEED_BYTES
        if growth > 0 and self._used_bytes + growth > limit:
            advice = "close some" + ("" if limit == SESSION_BYTES_MAX else ", or raise client_buffer_memory_mb")
            text = f"prepared statements, cursors and savepoints use too much memory: {advice}"
            raise PostgresError(SqlState.OUT_OF_MEMORY, text)
        self._used_bytes += growth
        port.used_bytes += growth
        if size:
            self._sizes[key] = size
        else:
            self._sizes.pop(key, None)

    def close(self) -> None:
        self._port.used_bytes -= self._used_bytes
        self._used_bytes = 0
        self._sizes.clear()
