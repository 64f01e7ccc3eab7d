"""Lists the connected and refused clients of all members, and reports the refused ones to `iotdb doctor`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator
from operator import attrgetter

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.nodetool import ConnectedClient, RefusedClient
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.meta import NodeRecord
from iotdb_cluster.rpc.client_records import NAME_CHARS_MAX
from iotdb_cluster.runtime.world import Pool

LISTED_CLIENTS_MAX = 200  # of each kind and node; a search finds the others
COLLECT_TIMEOUT_MS = 3_000
LOCKED_OUT_ATTEMPTS = 3  # fewer are probably typing errors
LOCKED_OUT_MS = 600_000  # since the last attempt
UNKNOWN_USER = "(unknown user)"
_REMEDIES = {
    "password": "correct the client's user and password",
    "tls_required": "enable TLS on the client (docs/security.md, TLS)",
    "tls_handshake": "check that the client trusts the node's certificate, and that its clock is right",
    "limit": "close unused connections, or raise the port's limit (docs/limits.md)",
    "other": "correct the cause if the client is still refused",
}


class ClientListing:
    """Serves the command `clients`, which the console sends."""

    def __init__(self, node: NodeContext, coordinator: Coordinator) -> None:
        self._node = node
        self._service = coordinator.port.service
        self._listings = coordinator.listings
        self.commands = [nodetool.GetClients.served_by(self._collect)]
        node.calls.serve(messages.CLIENTS, self._serve)

    async def _collect(self, command: nodetool.GetClients) -> nodetool.ClusterClients:
        request = messages.ClientsRequest(command.containing[:NAME_CHARS_MAX])
        members = self._node.meta.state.nodes
        return nodetool.ClusterClients(await asyncio.gather(*(self._ask(member, request) for member in members)))

    async def _ask(self, member: NodeRecord, request: messages.ClientsRequest) -> nodetool.MemberClients:
        node = self._node
        try:
            clients = await node.send(member.id, messages.CLIENTS, request, node.calls.patience_ms(COLLECT_TIMEOUT_MS))
        except CallerError as error:
            return nodetool.MemberClients(member.id, failure=f"it does not respond ({error.message})")
        return nodetool.MemberClients(member.id, clients)

    async def _serve(self, request: messages.ClientsRequest, _: Deadline) -> nodetool.NodeClients:
        sessions = self._listings.sessions()
        refusals = self._refusals()

        def search() -> nodetool.NodeClients:
            clients = list(self._service.client_records.mqtt_clients())
            clients += [
                ConnectedClient(interface, connection.user, "", connection.address, opened_ms)
                for interface, opened_ms, connection in sessions
            ]
            connected = sorted(_matching(clients, request.containing), key=attrgetter("since_ms"), reverse=True)
            refused = _matching(refusals, request.containing)
            return nodetool.NodeClients(
                connected[:LISTED_CLIENTS_MAX], len(connected), refused[:LISTED_CLIENTS_MAX], len(refused)
            )

        return await self._node.world.workers.run(search, pool=Pool.SHORT)

    def _refusals(self) -> list[RefusedClient]:
        """Return this node's refusals. The name of an unknown user is hidden, because it may be a password."""
        password_of = self._node.meta.state.auth.password_of
        return [
            structs.replace(each, user=UNKNOWN_USER) if each.user and password_of(each.user) is None else each
            for each in self._service.client_records.refusals()
        ]

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each interface and reason. It is a problem while a client keeps trying."""
        now_ms = self._node.world.clock.wall_ms()
        kinds: dict[tuple[str, str], list[RefusedClient]] = {}
        for refusal in self._refusals():
            kinds.setdefault((refusal.interface, refusal.reason), []).append(refusal)
        for (interface, reason), refusals in kinds.items():
            recent = Counter[str]()
            for refusal in refusals:
                if now_ms - refusal.last_ms < LOCKED_OUT_MS:
                    recent[refusal.address] += refusal.attempts
            is_locked_out = reason != "other" and max(recent.values(), default=0) >= LOCKED_OUT_ATTEMPTS
            latest = refusals[0]
            attempts = count_of(sum(refusal.attempts for refusal in refusals), "logins")
            sender = f"{latest.user or 'a client'} at {latest.address}"
            last = f"last {max(now_ms - latest.last_ms, 0) // 60_000} min ago, from {sender}: {latest.message}"
            remedy = f"{_REMEDIES[reason]}; the console's Clients page lists them"
            yield Finding(is_locked_out, f"{attempts} refused ({interface}, {reason}); {last}", remedy)


def _matching[ClientT: (ConnectedClient, RefusedClient)](clients: Iterable[ClientT], text: str) -> list[ClientT]:
    text = text.casefold()
    return [
        each for each in clients if text in f"{each.interface} {each.user} {each.client_id} {each.address}".casefold()
    ]
