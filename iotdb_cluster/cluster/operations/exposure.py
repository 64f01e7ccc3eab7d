"""Warns the operator about insecure settings: a default password, or a missing cluster secret or TLS."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from iotdb_cluster.auth import verify_password
from iotdb_cluster.cluster.config import Settings, is_loopback
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

USUAL_PASSWORD = Settings.admin_password


class Exposure:
    """Produces security warnings for the log and for `nodetool status`."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._checked = ("", False)  # the administrator's password hash, and whether it is that of the default

    async def log(self) -> None:
        """Log the security warnings and the protections that are not configured. Called once at startup."""
        settings = self._node.settings
        alone = is_loopback(settings.address.host) and not _others_log_in(settings)
        if missing := list(_missing(settings)):
            who = "this node is reachable only from this machine; " if alone else ""
            logger.log(logging.INFO if alone else logging.WARNING, "%s%s", who, "; ".join(missing))
        for warning in await self.warnings():
            logger.warning(warning)

    async def warnings(self) -> list[str]:
        """Return a warning, with its remedy, if other machines can log in with the default password."""
        if not _others_log_in(self._node.settings) or not await self._has_usual_password():
            return []
        user = self._node.meta.state.auth.administrator
        return [
            f"other machines can connect to this node, and the password of {user} is still {USUAL_PASSWORD!r}: ALTER "
            f"USER {user} SET PASSWORD '...', or listen only on the loopback interface (rpc_address=127.0.0.1)"
        ]

    async def _has_usual_password(self) -> bool:
        auth = self._node.meta.state.auth
        hashed = auth.password_of(auth.administrator) or ""
        if hashed != self._checked[0]:
            usual = await self._node.world.workers.run(verify_password, USUAL_PASSWORD, hashed, pool=Pool.PASSWORD)
            self._checked = (hashed, usual)
        return self._checked[1]


def _others_log_in(settings: Settings) -> bool:
    """Return whether other machines can reach a port that accepts passwords."""
    hosts = [settings.client_listen_host, settings.web_listen_host]
    if settings.influx_enabled:
        hosts.append(settings.influx_listen_host)
    if settings.mqtt_enabled:
        hosts.append(settings.mqtt_listen_host)
    return not all(map(is_loopback, hosts))


def _missing(settings: Settings) -> Iterator[str]:
    """Yield a description of the risk for each protection that is not configured."""
    known, own = settings.credentials, settings.address
    if not known.cluster_secret:
        ports = f"ports {own.meta_port} and {own.data_port} of {own.host}"
        yield f"without cluster_secret_file, anyone who can reach {ports} can act as a node of this cluster"
    if known.internal_tls is None:
        yield "without internal_tls_certificate, traffic between nodes is not encrypted"
    if known.client_tls is None:
        yield "without rpc_tls_certificate, clients send passwords and data unencrypted"
