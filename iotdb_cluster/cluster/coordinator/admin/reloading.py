"""LOAD CONFIGURATION: reads the property files again and applies the settings that can change in a running node.

With -GLOBAL the values of this node are sent to all nodes. There they last until the next reload or restart, because
the files of other nodes are not modified.
"""

from __future__ import annotations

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
    value_of,
)
from iotdb_cluster.cluster.coordinator.admin.cluster_wide import call_members
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType

logger = logging.getLogger(__name__)

_KEY_NAMES = {setting: key.name for setting, key in honoured_keys().items()}


class ConfigReloader:
    """Changes the settings of the running node."""

    def __init__(self, node: NodeContext, read: Callable[[], LoadedSettings], on_change: Callable[[], None]) -> None:
        """Create the reloader. `read` loads the property files on a worker; `on_change` runs after every change."""
        self._node = node
        self._read = read
        self._on_change = on_change
        node.calls.serve(messages.CONFIGURATION, self._apply_from_peer)

    async def load(self, cluster_wide: bool, deadline: Deadline) -> str:
        """Reload this node's property files, and return a summary for the user.

        If a file is invalid, raises 411 and changes nothing.
        """
        try:
            loaded = await self._node.world.workers.run(self._read)
        except (BadConfiguration, OSError) as error:
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"The configuration was not loaded: {error}") from None
        for notice in loaded.notices:
            logger.warning(notice)
        parts = self.apply(loaded.settings)
        if cluster_wide:
            parts += await self._send_to_peers(_reloadable_values(loaded.settings), deadline)
        text = "; ".join(parts)
        logger.info("configuration loaded; %s", text)
        return text

    def apply(self, new: Settings) -> list[str]:
        """Apply settings that were read from the files; return the parts of a message for the user."""
        needs_restart = [
            name for name, setting in _changed_keys(self._node.settings, new) if setting not in RELOADABLE_SETTINGS
        ]
        self._node.settings.credentials.renew_certificates(new.credentials)
        parts = [f"changed: {', '.join(self._apply_values(_reloadable_values(new))) or 'nothing'}"]
        if needs_restart:
            parts.append(f"restart required: {', '.join(needs_restart)}")
        return parts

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

    async def _send_to_peers(self, values: Mapping[str, Any], deadline: Deadline) -> list[str]:
        await self._node.meta.barrier(deadline)
        others = [node for node in self._node.meta.state.nodes if node.id != self._node.id]
        encoded = {name: value.name if isinstance(value, DataType) else value for name, value in values.items()}
        await call_members(self._node, others, messages.CONFIGURATION, encoded, deadline)
        return [f"sent to {len(others)} other nodes"]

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


def _changed_keys(old: Settings, new: Settings) -> list[tuple[str, str]]:
    """Return the key name and setting name of each value that differs between the two configurations."""
    return [
        (name, setting)
        for setting, name in sorted(_KEY_NAMES.items(), key=lambda item: item[1])
        if value_of(old, setting) != value_of(new, setting)
    ]
