"""Reports the certificates that expire soon, and the renewals that failed, on this node and in the whole cluster."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError


class CertificateWarnings:
    """Produces the certificate warnings for `nodetool status`, `iotdb doctor` and the console."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(messages.CERTIFICATE_WARNINGS, self._serve)

    def of_node(self) -> list[str]:
        """Return the warnings of this node."""
        return self._node.settings.credentials.warnings(self._node.world.clock.wall_ms() / 1000)

    async def of_cluster(self, deadline: Deadline) -> list[str]:
        """Return the warnings of all members that respond in time, each with the member's address."""
        members = list(self._node.meta.state.nodes)
        responses = await self._node.calls.call_each(
            [member.id for member in members], messages.CERTIFICATE_WARNINGS, None, deadline
        )
        return [
            f"on {member.address.text}, {warning}"
            for member, response in zip(members, responses, strict=True)
            if not isinstance(response, CallerError)
            for warning in response
        ]

    async def _serve(self, _: None, __: Deadline) -> list[str]:
        return self.of_node()
