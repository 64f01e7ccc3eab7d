"""Warns the operator about what remains open, and about expiring certificates."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from iotdb_cluster.auth import verify_password
from iotdb_cluster.auth.passwords import DEFAULT_PASSWORD
from iotdb_cluster.cluster.config import Settings, is_loopback
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.sql_names import tree_name
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)


class SecurityWarnings:
    """Produces security warnings for the log, `nodetool status`, `iotdb doctor` and the console."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._checked = ("", False)  # the administrator's password hash, and whether it is that of the default
        self.open_directories: list[str] = []  # that other users could access at the start
        node.calls.serve(messages.CERTIFICATE_WARNINGS, self._serve_certificate_problems)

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
        """Return a warning for each way in which a stranger could still enter the cluster through this node."""
        settings = self._node.settings
        warnings = [_optional_security_warning(settings)] if settings.internal_security_optional else []
        warnings += settings.credentials.permission_warnings()
        warnings += [
            Finding.problem(f"other users can access {path}", "as its owner, run chmod o-rwx on it, and restart")
            for path in self.open_directories
        ]
        if _accepts_remote_logins(settings) and await self._has_default_password():
            user = self._node.meta.state.auth.administrator
            what = (
                f"every program on this machine, but no other machine, can log in because the password of {user} is "
                f"still {DEFAULT_PASSWORD!r}"
            )
            do = f"ALTER USER {tree_name(user)} SET PASSWORD '...', or listen only on loopback (rpc_address=127.0.0.1)"
            warnings.append(Finding.problem(what, do))
        return warnings

    def certificate_warnings(self) -> list[Finding]:
        """Return a warning for each of this node's certificates that expires soon, and for each failed renewal."""
        return self._node.settings.credentials.warnings(self._node.world.clock.wall_ms() / 1000)

    async def cluster_certificate_warnings(self, deadline: Deadline) -> list[WarningText]:
        """Return the certificate warnings of all members that respond in time, each with the member's address."""
        members = list(self._node.meta.state.nodes)
        responses = await self._node.calls.call_each(
            [member.id for member in members], messages.CERTIFICATE_WARNINGS, None, deadline
        )
        return [
            WarningText(f"on {member.address.text}, {warning}")
            for member, response in zip(members, responses, strict=True)
            if not isinstance(response, CallerError)
            for warning in response
        ]

    async def _serve_certificate_problems(self, _: None, __: Deadline) -> list[str]:
        return [problem.sentence for problem in self.certificate_warnings()]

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


def _optional_security_warning(settings: Settings) -> Finding:
    address = settings.address
    what = (
        f"with internal_security_optional=true, anyone who can reach ports {address.meta_port} and {address.data_port} "
        f"of {address.host} can join this cluster and copy its data"
    )
    if settings.credentials.authenticates_peers:
        return Finding.problem(what, "once every node has the secret or TLS, remove that key and reload each node")
    return Finding.problem(what, "add a secret with `iotdb secret`; see docs/security.md, The cluster secret")


def _missing_protections(settings: Settings) -> Iterator[str]:
    """Yield a description of the risk for each kind of TLS that is not configured."""
    credentials = settings.credentials
    if credentials.internal_tls is None:
        yield "without internal_tls_certificate, traffic between nodes is not encrypted"
    if credentials.client_tls is None:
        yield "without rpc_tls_certificate, clients send passwords and data unencrypted"
