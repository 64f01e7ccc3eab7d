"""LOAD CONFIGURATION: reads the property files again and applies the settings that can change in a running node.

By default each node reads its own files. With ON LOCAL, and by default in the 0.12 dialect, only this node does. With
that dialect's -GLOBAL, this node's values are copied to all nodes, where they last until the next reload or restart.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from iotdb_cluster.cluster.config import (
    RELOADABLE_SETTINGS,
    BadConfiguration,
    LoadedSettings,
    Settings,
    honoured_keys,
    is_loopback,
    value_of,
)
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.admin.cluster_wide import call_members
from iotdb_cluster.meta import NodeRecord
from iotdb_cluster.runtime.world import read_outside
from iotdb_cluster.sql.ast.statements import LoadConfiguration

logger = logging.getLogger(__name__)

_KEY_NAMES = {setting: key.name for setting, key in honoured_keys().items()}


class ConfigReloader:
    """Changes the settings of the running node."""

    def __init__(self, node: NodeContext, read: Callable[[], LoadedSettings], on_change: Callable[[], None]) -> None:
        """Create the reloader. `read` loads the property files on a worker; `on_change` runs after every change."""
        self._node = node
        self.read_files = read
        self._on_change = on_change
        self.reload_machine: Callable[[], None] = lambda: None  # makes the processes that share the files reload them
        node.calls.serve(messages.CONFIGURATION, self._apply_from_peer)
        node.calls.serve(messages.RELOAD, lambda _, __: self.reload())

    async def load(self, statement: LoadConfiguration, deadline: Deadline) -> str:
        """Execute the statement, and return a summary for the user.

        If a file of this node is invalid, raises 411 and changes nothing on any node.
        """
        summary = await self.reload()
        if statement.on_each_node:
            return await self._reload_peers(summary, deadline)
        self.reload_machine()
        if statement.cluster_wide:
            summary += f"; {await self._send_to_peers(_reloadable_values(self._node.settings), deadline)}"
        return summary

    async def reload(self) -> str:
        """Reload this node's property files and certificates, and return a summary.

        If a file is invalid, raises 411 and changes nothing.
        """
        settings = self._node.settings
        try:
            loaded = await read_outside(self._node.world.workers, "the configuration directory", self.read_files)
            self._check_reaches_members(loaded.settings)
            certificates = settings.credentials.renew_certificates(loaded.settings.credentials)
        except (BadConfiguration, OSError, ValueError) as error:
            logger.warning("the configuration was not loaded: %s", error)
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"The configuration was not loaded: {error}") from None
        settings.credentials.renew_exposed_files(loaded.settings.credentials)
        for notice in loaded.notices:
            logger.warning(notice)
        changed = self._apply_values(_reloadable_values(loaded.settings) | _renewed_paths(settings, loaded.settings))
        parts = [f"changed: {', '.join(changed) or 'nothing'}", *certificates]
        if needs_restart := _changed_keys(settings, loaded.settings):
            parts.append(f"restart required: {', '.join(needs_restart)}")
        summary = "; ".join(parts)
        logger.info("configuration loaded; %s", summary)
        return summary

    def _check_reaches_members(self, new: Settings) -> None:
        """Raise BadConfiguration if the new settings would cut this node off from the members on other machines."""
        settings = self._node.settings
        is_closing = settings.internal_security_optional and not new.internal_security_optional
        hosts = {member.address.host for member in self._node.meta.state.nodes} - {settings.address.host}
        if is_closing and not settings.credentials.authenticates_peers and not all(map(is_loopback, hosts)):
            raise BadConfiguration(
                "this node runs without a cluster secret or TLS, so it needs internal_security_optional=true to reach "
                "the other machines: first restart every node with the secret"
            )

    async def _reload_peers(self, own_summary: str, deadline: Deadline) -> str:
        """Make the other nodes reload their files, and return a line per node. This needs no quorum.

        If one fails, raises 411 for an invalid file or else 706, with the same lines.
        """
        members = list(self._node.meta.state.nodes)

        async def outcome_of(member: NodeRecord) -> str | CallerError:
            return own_summary if member.id == self._node.id else await self._reload_peer(member.id, deadline)

        outcomes = await asyncio.gather(*map(outcome_of, members))
        lines = "\n".join(
            f"{member.address.name}: {outcome if isinstance(outcome, str) else f'failed: {outcome.message}'}"
            for member, outcome in zip(members, outcomes, strict=True)
        )
        codes = [outcome.code for outcome in outcomes if isinstance(outcome, CallerError)]
        if not codes:
            return lines
        code = Status.QUERY_PROCESS_ERROR if Status.QUERY_PROCESS_ERROR in codes else Status.NO_CONNECTION
        raise CallerError(code, f"The reload failed on {len(codes)} of {len(members)} nodes:\n{lines}")

    async def _reload_peer(self, node: int, deadline: Deadline) -> str | CallerError:
        calls = self._node.calls
        (outcome,) = await calls.call_each([node], messages.RELOAD, None, deadline)
        if isinstance(outcome, OutcomeUnknown) and deadline.left_ms > 0:  # a stale connection to a restarted node
            (outcome,) = await calls.call_each([node], messages.RELOAD, None, deadline)
        return outcome

    def _apply_values(self, values: Mapping[str, Any]) -> list[str]:
        """Apply the setting values that differ from the current ones, and return the names of their keys."""
        settings, changed = self._node.settings, []
        for setting, value in values.items():
            if value_of(settings, setting) == value:
                continue
            if setting.startswith("infer_"):
                settings.inference = replace(settings.inference, **{setting.removeprefix("infer_"): value})
            else:
                setattr(settings, setting, value)
            changed.append(_KEY_NAMES[setting])
        if changed:
            self._on_change()
        return changed

    async def _send_to_peers(self, values: Mapping[str, Any], deadline: Deadline) -> str:
        await self._node.meta.barrier(deadline)
        others = [node for node in self._node.meta.state.nodes if node.id != self._node.id]
        encoded = {name: value.name if isinstance(value, DataType) else value for name, value in values.items()}
        await call_members(self._node, others, messages.CONFIGURATION, encoded, deadline)
        return f"sent to {len(others)} other nodes"

    async def _apply_from_peer(self, encoded: dict[str, Any], _: Deadline) -> list[str]:
        """Apply another node's values; settings that this node cannot reload are ignored."""
        values = {
            name: DataType[value] if name.startswith("infer_") else value
            for name, value in encoded.items()
            if name in RELOADABLE_SETTINGS
        }
        changed = self._apply_values(values)
        logger.info("configuration received from another node; changed: %s", ", ".join(changed) or "nothing")
        return changed


def _reloadable_values(settings: Settings) -> dict[str, Any]:
    return {setting: value_of(settings, setting) for setting in sorted(RELOADABLE_SETTINGS)}


def _renewed_paths(old: Settings, new: Settings) -> dict[str, Any]:
    """Return the new paths of the TLS files, except for a port on which TLS is being turned on or off."""
    paths: dict[str, Any] = {}
    if old.credentials.internal_tls is not None and new.credentials.internal_tls is not None:
        paths["internal_tls_certificate"] = new.internal_tls_certificate
        paths["internal_tls_key"] = new.internal_tls_key
        paths["internal_tls_ca"] = new.internal_tls_ca
    if old.credentials.client_tls is not None and new.credentials.client_tls is not None:
        paths["rpc_tls_certificate"] = new.rpc_tls_certificate
        paths["rpc_tls_key"] = new.rpc_tls_key
    return paths


def _changed_keys(old: Settings, new: Settings) -> list[str]:
    """Return the names of the keys whose values differ between the two configurations."""
    return sorted(name for setting, name in _KEY_NAMES.items() if value_of(old, setting) != value_of(new, setting))
