"""Gives a SELECT INTO a record if it would change a stored value; see docs/design/bulk-writes.md."""

from __future__ import annotations

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.read.stored_values import StoredValues
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query.requests import FindChange, FindTargets
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.schema import split_device


class IntoLoad:
    """Serves the requests of one SELECT INTO that concern its targets, which its user need not be able to read."""

    def __init__(self, services: ReadServices, session: Session, text: str) -> None:
        self._services = services
        self._session = session
        self._text = text
        self._stored: dict[int, StoredValues] = {}  # by database
        self._devices: dict[str, DatabaseRef] = {}  # those that have a target
        self._incomparable: set[str] = set()  # devices with a target that has another name or type than the rows
        self.recorded: RecordedLoad | None = None

    @property
    def note(self) -> str:
        return "" if self.recorded is None else self.recorded.note

    async def serve(self, request: FindTargets | FindChange, deadline: Deadline) -> bool:
        if isinstance(request, FindTargets):
            return await self._find_targets(request, deadline)
        return await self._find_change(request)

    async def _find_targets(self, request: FindTargets, deadline: Deadline) -> bool:
        self._stored.clear()
        state = self._services.node.meta.state
        targets: dict[DatabaseRef, dict[str, dict[str, int]]] = {}
        async for path, kind in paced(request.targets):
            device, measurement = split_device(path)
            if (database := state.live_database_of(device)) is not None:
                targets.setdefault(database_ref(database), {}).setdefault(device, {})[measurement] = kind
        for reference, devices in targets.items():
            lookup = await self._services.catalog.look_up(reference, devices, deadline)
            async for device, written in paced(list(devices.items())):
                types = lookup.types.get(device, {})
                if lookup.aliases.get(device) or any(types.get(name, kind) != kind for name, kind in written.items()):
                    self._incomparable.add(device)
                if device in self._incomparable or not types.keys().isdisjoint(written):
                    self._devices[device] = reference
        return bool(self._devices)

    async def _find_change(self, request: FindChange) -> bool:
        node, device = self._services.node, request.tablet.device
        if (database := self._devices.get(device)) is None:
            return False
        if device not in self._incomparable:
            if database.id not in self._stored:
                self._stored[database.id] = await StoredValues.open(node, self._services.catalog, database)
            if not (await self._stored[database.id].compare(request.tablet, finds_changes=True)).changes_values:
                return False
        self.recorded = self.recorded or RecordedLoad.begin(node, self._session, self._text)
        return True
