"""Counts the devices that a write is about to create, and refuses those beyond the limit of their account."""

from __future__ import annotations

from collections.abc import Container, Iterable
from itertools import filterfalse, groupby

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.access.account_limits import new_devices_max
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, WriteOptions
from iotdb_cluster.dialects.write_outcomes import NEW_DEVICES_ADVICE, account_limit
from iotdb_cluster.tables.new_devices import DeviceCount


class DeviceAdmission:
    """Reserves new devices in their accounts' counts, so that concurrent writes cannot exceed a limit together.

    `refused` has the errors of the others. The caller must call `finish`.
    """

    def __init__(self, node: NodeContext, database: DatabaseRef, devices: Iterable[str], options: WriteOptions) -> None:
        self.refused: dict[str, CallerError] = {}
        self._pending = node.new_devices.pending
        self._reserved: list[tuple[DeviceCount, list[str]]] = []
        now_ms = node.world.clock.monotonic_ms()
        uncounted = list(filterfalse(self._pending.__contains__, devices))
        sender_of = options.sender_of if options.user is None else None
        for account, run in groupby(uncounted, sender_of or (lambda _: options.user)):
            if account is None:
                continue
            admitted = list(run)
            count = node.new_devices.count(account, database.id, database.path, now_ms)
            limit = new_devices_max(node, account)
            if limit is not None and len(admitted) > (room := max(limit - count.devices, 0)):
                error = account_limit(f"it may add {limit:,} devices here in a day; {NEW_DEVICES_ADVICE}")
                self.refused |= dict.fromkeys(admitted[room:], error)
                count.refused_ms = now_ms
                del admitted[room:]
            count.devices += len(admitted)
            self._pending.update(admitted)
            self._reserved.append((count, admitted))

    def finish(self, existing: Container[str]) -> None:
        """Release the devices that still do not exist, so that the retries of a failed write use nothing up."""
        for count, devices in self._reserved:
            count.devices -= len(devices) - sum(map(existing.__contains__, devices))
            self._pending.difference_update(devices)
