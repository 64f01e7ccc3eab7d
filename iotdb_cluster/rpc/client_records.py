"""Records which clients the ports of a node have refused, and which MQTT clients are connected."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import product
from typing import Literal, get_args

from iotdb_cluster.common.addresses import client_host
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import REPORTED_MS
from iotdb_cluster.common.nodetool import ConnectedClient, RefusedClient
from iotdb_cluster.common.password_masking import without_secrets

ClientInterface = Literal["Session API", "HTTP", "MQTT", "PostgreSQL"]
RefusalReason = Literal["password", "tls_required", "tls_handshake", "limit", "other"]
type _RefusalKey = tuple[str, str, str, str]  # interface, user, client identifier and reason

REFUSALS_MAX = 1_000
HOST_REFUSALS_MAX = 100  # a device that draws a new identifier for each attempt must not displace all others
NAME_CHARS_MAX = 100
MESSAGE_CHARS_MAX = 300
PORT_FULL = "the port has reached its limit of connections"
DEFAULT_PASSWORD_REFUSAL = "The default password works only on the node's own machine"
WRONG_PASSWORD = "wrong user or password, or too many failed logins from this address"


def login_refusal_reason(error: CallerError) -> RefusalReason:
    """Classify the error of a password check."""
    return "password" if error.code is Status.WRONG_LOGIN_PASSWORD else "other"


def _printable(text: str, chars_max: int = NAME_CHARS_MAX) -> str:
    """Shorten, mask and escape a client's text, which will appear in terminals and in JSON."""
    text = without_secrets(text[:chars_max])[:chars_max]
    return text if text.isprintable() else repr(text)[1:-1][:chars_max]


class ClientRecords:
    """The latest refusals of all ports, and the open MQTT connections. Any thread may use it.

    `on_refusal` is called with each refusal, on the thread of its port.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._lock = threading.Lock()
        self._by_host: dict[str, dict[_RefusalKey, RefusedClient]] = {}  # at both levels, the oldest first
        self._entry_count = 0
        self._mqtt_clients: dict[object, ConnectedClient] = {}
        self.on_refusal: Callable[[RefusedClient], None] = lambda _: None
        self.refusal_counts: dict[tuple[str, str], int] = dict.fromkeys(
            product(get_args(ClientInterface), get_args(RefusalReason)), 0
        )

    def add_refusal(
        self,
        interface: ClientInterface,
        address: str,
        reason: RefusalReason,
        message: str,
        user: str = "",
        client_id: str = "",
    ) -> None:
        """Record that the client at "host:port" was refused. The user is empty if the client has not named one yet."""
        host = client_host(address)
        key = interface, _printable(user), _printable(client_id), reason
        if reason == "password":  # the port's own message may quote a password that was sent as the user
            message = DEFAULT_PASSWORD_REFUSAL if DEFAULT_PASSWORD_REFUSAL in message else WRONG_PASSWORD
        now_ms = self._wall_ms()
        with self._lock:
            self.refusal_counts[interface, reason] += 1
            entries = self._by_host[host] = self._by_host.pop(host, {})
            earlier = entries.pop(key, None)
            attempts = earlier.attempts + 1 if earlier and now_ms - earlier.last_ms < REPORTED_MS else 1
            refusal = entries[key] = RefusedClient(*key, host, _printable(message, MESSAGE_CHARS_MAX), attempts, now_ms)
            if earlier is None:
                self._entry_count += 1
            if len(entries) > HOST_REFUSALS_MAX:
                self._forget_oldest(host)
            elif self._entry_count > REFUSALS_MAX:
                self._forget_oldest(next(iter(self._by_host)))
        self.on_refusal(refusal)

    def _forget_oldest(self, host: str) -> None:
        entries = self._by_host[host]
        del entries[next(iter(entries))]
        self._entry_count -= 1
        if not entries:
            del self._by_host[host]

    def refusals(self) -> list[RefusedClient]:
        """Return the clients that were refused in the last day, the latest first."""
        since_ms = self._wall_ms() - REPORTED_MS
        with self._lock:
            refusals = [refusal for entries in self._by_host.values() for refusal in entries.values()]
        return sorted((each for each in reversed(refusals) if each.last_ms > since_ms), key=lambda each: -each.last_ms)

    @contextmanager
    def mqtt_connection(self, address: str, user: str, client_id: str) -> Iterator[None]:
        """List an MQTT client as connected until the block ends."""
        key = object()
        with self._lock:
            self._mqtt_clients[key] = ConnectedClient("MQTT", user, _printable(client_id), address, self._wall_ms())
        try:
            yield
        finally:
            with self._lock:
                del self._mqtt_clients[key]

    @property
    def mqtt_count(self) -> int:
        return len(self._mqtt_clients)

    def mqtt_clients(self) -> list[ConnectedClient]:
        with self._lock:
            return list(self._mqtt_clients.values())
