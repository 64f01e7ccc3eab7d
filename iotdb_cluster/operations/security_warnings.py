"""Warns the operator about a default password, a missing cluster secret or TLS, and expiring certificates."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from iotdb_cluster.auth import verify_password
from iotdb_cluster.cluster.config import Settings, is_loopback
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger("iotdb_cluster.cluster.operations.exposure")

DEFAULT_PASSWORD = Settings.admin_password


class SecurityWarnings:
    """Produces security warnings for the log, `nodetool status`, `iotdb doctor` and the console."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._checked = ("", False)  # the administrator's password hash, and whether it is that of the default
        node.calls.serve(messages.CERTIFICATE_WARNINGS, self._serve_certificate_warnings)

    async def log(self) -> None:
        """Log the security warnings and the protections that are not configured. Called once at startup."""
        settings = self._node.settings
        is_local_only = is_loopback(settings.address.host) and not _accepts_remote_logins(settings)
        if missing := list(_missing_protections(settings)):
            prefix = "this node is reachable only from this machine; " if is_local_only else ""
            logger.log(logging.INFO if is_local_only else logging.WARNING, "%s%s", prefix, "; ".join(missing))
        for warning in await self.warnings():
            logger.warning(warning.sentence)

    async def warnings(self) -> list[Finding]:
        """Return a warning if other machines can log in with the default password."""
        if not _accepts_remote_logins(self._node.settings) or not await self._has_default_password():
            return []
        user = self._node.meta.state.auth.administrator
        what = f"other machines can connect to this node, and the password of {user} is still {DEFAULT_PASSWORD!r}"
        do = f"ALTER USER {user} SET PASSWORD '...', or listen only on the loopback interface (rpc_address=127.0.0.1)"
        return [Finding.problem(what, do)]

    def certificate_warnings(self) -> list[Finding]:
        """Return a warning for each of this node's certificates that expires soon, and for each failed renewal."""
        return self._node.settings.credentials.warnings(self._node.world.clock.wall_ms() / 1000)

    async def cluster_certificate_warnings(self, deadline: Deadline) -> list[str]:
        """Return the certificate warnings of all members that respond in time, each with the member's address."""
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

    async def _serve_certificate_warnings(self, _: None, __: Deadline) -> list[str]:
        return [warning.sentence for warning in self.certificate_warnings()]

    async def _has_default_password(self) -> bool:
        auth = self._node.meta.state.auth
        hashed = auth.password_of(auth.administrator) or ""
        if hashed != self._checked[0]:
            is_default = await self._node.world.workers.run(
                verify_password, DEFAULT_PASSWORD, hashed, pool=Pool.PASSWORD
            )
            self._checked = (hashed, is_default)
        return self._checked[1]


def _accepts_remote_logins(settings: Settings) -> bool:
    """Return whether other machines can reach a port that accepts passwords."""
    hosts = [settings.client_listen_host, settings.web_listen_host]
    if settings.influx_enabled:
        hosts.append(settings.influx_listen_host)
    if settings.postgres_enabled:
        hosts.append(settings.postgres_listen_host)
    if settings.mqtt_enabled:
        hosts.append(settings.mqtt_listen_host)
    return not all(map(is_loopback, hosts))


def _missing_protections(settings: Settings) -> Iterator[str]:
    """Yield a description of the risk for each protection that is not configured."""
    credentials, address = settings.credentials, settings.address
    if not credentials.cluster_secret:
        ports = f"ports {address.meta_port} and {address.data_port} of {address.host}"
        yield f"without cluster_secret_file, anyone who can reach {ports} can act as a node of this cluster"
    if credentials.internal_tls is None:
        yield "without internal_tls_certificate, traffic between nodes is not encrypted"
    if credentials.client_tls is None:
        yield "without rpc_tls_certificate, clients send passwords and data unencrypted"
