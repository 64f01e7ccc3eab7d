"""Shares the connections of a port between its clients. Each object belongs to one event loop."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Hashable
from itertools import islice
from typing import Protocol

from iotdb_cluster.common.limits import KIB

logger = logging.getLogger(__name__)

LOG_INTERVAL_S = 60
FILE_LIMIT = "its share of the open file limit (ulimit -n)"  # logged instead of a key if this limit is lower
RESERVED_CONNECTIONS = 64  # beyond the limit of a port
PROGRESS_BYTES = 64 * KIB  # a transfer must advance by this much to count as moving; smaller buffers are not tracked
SMALL_REQUEST_BYTES = 16 * KIB  # every connection of a port may hold this much at the same time
EVICTION_CANDIDATES = 8  # of the least recently active clients or transfers, which are compared


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class Evictable(Protocol):
    """A connection that a port can close to free resources."""

    def evict(self) -> None:
        """Close the connection without waiting for the client."""
        ...


class LimitLog:
    """Warns that a port has reached a limit, at most once a minute for each consequence."""

    def __init__(self, port: str) -> None:
        self._port = port
        self._logged_s: dict[tuple[str, str], float] = {}

    def reached(self, key: str, consequence: str, client: object) -> None:
        last_s = self._logged_s.get((key, consequence))
        if last_s is None or _now_s() - last_s >= LOG_INTERVAL_S:
            self._logged_s[key, consequence] = _now_s()
            logger.warning("the %s port has reached %s: %s (client %s)", self._port, key, consequence, client)


class ConnectionsByClient:
    """Connections grouped by client, each group in the order of its last activity."""

    def __init__(self) -> None:
        self._clients: dict[Evictable, Hashable] = {}
        self._groups: dict[Hashable, OrderedDict[Evictable, float]] = {}
        self._by_count: dict[int, OrderedDict[Hashable, None]] = {}  # clients, the least recently active first
        self._now_s: Callable[[], float] = _now_s

    def __len__(self) -> int:
        return len(self._clients)

    def __contains__(self, connection: Evictable) -> bool:
        return connection in self._clients

    def count(self, client: Hashable) -> int:
        return len(self._groups.get(client, ()))

    def add(self, connection: Evictable, client: Hashable) -> None:
        self._clients[connection] = client
        self._now_s = asyncio.get_running_loop().time
        group = self._groups.setdefault(client, OrderedDict())
        group[connection] = self._now_s()
        self._recount(client, len(group) - 1, len(group))

    def _recount(self, client: Hashable, before: int, after: int) -> None:
        if before:
            del self._by_count[before][client]
            if not self._by_count[before]:
                del self._by_count[before]
        if after:
            self._by_count.setdefault(after, OrderedDict())[client] = None

    def touch(self, connection: Evictable) -> None:
        if (client := self._clients.get(connection)) is not None:
            group = self._groups[client]
            group[connection] = self._now_s()
            group.move_to_end(connection)
            self._by_count[len(group)].move_to_end(client)

    def discard(self, connection: Evictable) -> None:
        if (client := self._clients.pop(connection, None)) is not None:
            group = self._groups[client]
            del group[connection]
            self._recount(client, len(group) + 1, len(group))
            if not group:
                del self._groups[client]

    def idle_s(self, client: Hashable) -> float:
        """Return the longest time for which a connection of the client has been idle."""
        return _now_s() - next(iter(self._groups[client].values()))

    def connection_idle_s(self, connection: Evictable) -> float:
        return _now_s() - self._groups[self._clients[connection]][connection]

    def largest_client(self) -> Hashable:
        return next(iter(self._by_count[max(self._by_count)]))

    def most_wasteful_client(self) -> Hashable:
        """Return a client with a high product of connections and idle time, without examining every client."""
        candidates = (client for clients in self._by_count.values() for client in islice(clients, EVICTION_CANDIDATES))
        return max(candidates, key=lambda client: self.count(client) * self.idle_s(client))

    def evict(self, client: Hashable) -> None:
        """Close the client's least recently active connection."""
        connection = next(iter(self._groups[client]))
        self.discard(connection)
        connection.evict()


class SessionLimit:
    """Limits the connections of a port whose clients log in once and stay connected.

    The limit applies at login, when the client is known. `key` names its setting. A connection that has been idle for
    `idle_s_max` may be replaced by any client.
    """

    def __init__(self, log: LimitLog, key: str, idle_s_max: float) -> None:
        self._log = log
        self.key = key
        self._idle_s_max = idle_s_max
        self._anonymous = ConnectionsByClient()
        self.logged_in = ConnectionsByClient()

    def __len__(self) -> int:
        return len(self._anonymous) + len(self.logged_in)

    def connect(self, connection: Evictable, host: str, capacity: int) -> bool:
        """Return whether a new connection may try to log in. `capacity` includes the reserve."""
        if len(self) >= capacity:
            if not self._anonymous:
                self._log.reached(self.key, "refusing connections", host)
                return False
            victim = self._anonymous.most_wasteful_client()
            self._log.reached(self.key, "closing connections that have not logged in", victim)
            self._anonymous.evict(victim)
        self._anonymous.add(connection, host)
        return True

    def log_in(self, connection: Evictable, client: str, limit: int) -> bool:
        """Return whether the connection may stay. At the limit, it replaces one of a client that has more."""
        if connection not in self._anonymous:
            return connection in self.logged_in
        if len(self.logged_in) >= limit:
            largest = self.logged_in.largest_client()
            is_unfair = self.logged_in.count(largest) > self.logged_in.count(client) + 1
            if not is_unfair and self.logged_in.idle_s(largest) < self._idle_s_max:
                self._log.reached(self.key, "refusing logins", client)
                return False
            self._log.reached(self.key, "closing connections of the client that has the most", largest)
            self.logged_in.evict(largest)
        self._anonymous.discard(connection)
        self.logged_in.add(connection, client)
        return True

    def log_out(self, connection: Evictable, host: str) -> None:
        if connection in self.logged_in:
            self.logged_in.discard(connection)
            self._anonymous.add(connection, host)

    def disconnect(self, connection: Evictable) -> None:
        self._anonymous.discard(connection)
        self.logged_in.discard(connection)
