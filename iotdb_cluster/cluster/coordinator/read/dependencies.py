"""The dependencies of a cached result: the meta group, the schemas, and the versions of the units that were read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from iotdb_cluster.cluster.coordinator.read.shard_routes import Directory, Route
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog, Place
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.limits import INT64_MIN, RECORDED_DEPENDENCIES_MAX
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.state import StorageGroupState
from iotdb_cluster.query.device_pages import parts_by_database
from iotdb_cluster.query.requests import (
    Aggregate,
    CloseScan,
    DevicePart,
    Latest,
    MatchSeries,
    MatchSets,
    Pull,
    Request,
    Scan,
)
from iotdb_cluster.schema import Glob, PathPattern, SchemaTree


@dataclass(frozen=True, slots=True)
class SchemaRead:
    """A storage group's schema as it was read."""

    group: StorageGroupRef
    place: Place
    state: StorageGroupState
    tree: SchemaTree
    version: int
    epoch: int

    @classmethod
    def of(cls, group: StorageGroupRef, place: Place, state: StorageGroupState) -> SchemaRead:
        return cls(group, place, state, state.tree, state.tree.version, state.epoch)

    @property
    def is_unchanged(self) -> bool:
        state = self.state
        return state.tree is self.tree and self.tree.version == self.version and state.epoch == self.epoch

    @property
    def directory_version(self) -> tuple[int, int]:
        """Changes when a device may have got another shard. The roster only ever grows."""
        return self.state.directory_changes, len(self.state.sharding.roster)

    def directory(self, node: NodeContext, low: int, high: int) -> Directory:
        """Return the shards that are listed now and have times in [low, high]."""
        return Directory.of(node.meta.state.slot_map, self.state).between(low, high, node.partition_interval)

    def is_valid_at(self, node: NodeContext) -> bool:
        """Return whether it is still the schema that the node reads there. Raises CallerError."""
        place = self.place
        return (
            self.is_unchanged
            and node.machines[place.group].data.schema(self.group.id, place.slot, place.epoch) is self.state
        )


class UnitRead(NamedTuple):
    """The version of a unit's points, or None if it had none."""

    schema: SchemaRead
    partition: int  # the shard's key
    place: Place
    version: tuple[int, int] | None

    @classmethod
    def of(cls, node: NodeContext, schema: SchemaRead, partition: int, place: Place) -> UnitRead:
        """Read the current version. Raises CallerError or CorruptData."""
        version = None
        try:
            data = node.machines[place.group].data
            version = data.version(schema.group.id, partition, place.slot, place.epoch, schema.epoch)
        except NotReady as refusal:
            if not refusal.unit_closed:
                raise
        return cls(schema, partition, place, version)

    def is_valid_at(self, node: NodeContext) -> bool:
        """Raises CallerError or CorruptData."""
        return UnitRead.of(node, self.schema, self.partition, self.place).version == self.version


@dataclass(slots=True)
class Dependencies:
    """`index` is that of meta; `directories` has the version of each directory that was used to find points.

    `validated_at`: the position of each replica at the last validation, which need not be repeated until one advances.
    """

    index: int
    schemas: tuple[SchemaRead, ...]
    directories: tuple[tuple[SchemaRead, tuple[int, int]], ...]
    units: tuple[UnitRead, ...]
    groups: frozenset[int] = field(init=False)  # data groups whose replicas must be up to date, besides meta
    validated_at: list[tuple[int, int]] = field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self.groups = frozenset(one.place.group for some in (self.schemas, self.units) for one in some)

    def are_valid_at(self, node: NodeContext) -> bool:
        """Raises CallerError or CorruptData."""
        if node.meta.index != self.index:
            return False
        replicas = [node.machines[group].data for group in self.groups]
        now = [(data.life, data.applied) for data in replicas]
        if now != self.validated_at:
            if not self._unchanged(node):
                return False
            self.validated_at = now
        return True

    def _unchanged(self, node: NodeContext) -> bool:
        return (
            all(schema.is_valid_at(node) for schema in self.schemas)
            and all(schema.directory_version == version for schema, version in self.directories)
            and all(unit.is_valid_at(node) for unit in self.units)
        )


class DependencyRecorder:
    """Records the dependencies of one attempt on the distributed path, once meta is up to date.

    It reads the versions of this node's replicas before each request is sent. If they lag behind the leaders, the
    result is newer than they are; an up-to-date replica then has other versions, so the result is never reused.
    """

    def __init__(self, node: NodeContext, catalog: Catalog) -> None:
        self._node = node
        self._catalog = catalog
        self._index = node.meta.index
        self._schemas: dict[int, SchemaRead] = {}
        self._directories: dict[int, tuple[SchemaRead, tuple[int, int]]] = {}
        self._units: dict[tuple[int, int], UnitRead] = {}
        self._complete = node.settings.consistency == "strong"  # otherwise leaders may lag behind this node

    def record(self, request: Request) -> None:
        """Call this before the request is sent."""
        if self._complete:
            try:
                self._complete = self._record(request)
            except (CallerError, CorruptData):  # this node has no readable replica
                self._complete = False

    def dependencies(self) -> Dependencies | None:
        """Return None if they are unknown or too many, or if a TTL makes the result depend on the time."""
        if not self._complete:
            return None
        schemas, directories = tuple(self._schemas.values()), tuple(self._directories.values())
        return Dependencies(self._index, schemas, directories, tuple(self._units.values()))

    def _record(self, request: Request) -> bool:
        """Return whether all dependencies of the response were recorded."""
        match request:
            case MatchSeries() | MatchSets():
                return self._record_schemas(request)
            case Scan() | Aggregate() | Latest():
                return self._record_parts(request.parts, *request.span)
        return isinstance(request, Pull | CloseScan)

    def _record_schemas(self, request: MatchSeries | MatchSets) -> bool:
        if len(request.patterns) > RECORDED_DEPENDENCIES_MAX:
            return False
        exact = isinstance(request, MatchSets) or request.exact
        patterns = [Glob.parse(text) if exact else PathPattern.parse(text) for text in request.patterns]
        for group in self._catalog.touched(*patterns):
            place = self._catalog.schema_place(group)
            state = self._node.machines[place.group].data.schema(group.id, place.slot, place.epoch)
            if state is None:
                return False
            self._schemas.setdefault(group.id, SchemaRead.of(group, place, state))
        return len(self._schemas) <= RECORDED_DEPENDENCIES_MAX

    def _record_parts(self, parts: Sequence[DevicePart], low: int, high: int) -> bool:
        if any(part.visible_from != INT64_MIN for part in parts):
            return False
        few = sum(len(part.devices) for part in parts) <= RECORDED_DEPENDENCIES_MAX
        for database, indexes in parts_by_database(parts).items():
            directory = self._directory(database, low, high)
            if not self._record_units(database, directory.part_routes(parts, indexes) if few else [directory.all()]):
                return False
        return True

    def _directory(self, database: int, low: int, high: int) -> Directory:
        schema = self._schemas[database]
        self._directories.setdefault(database, (schema, schema.directory_version))
        return schema.directory(self._node, low, high)

    def _record_units(self, database: int, routes: Sequence[Route]) -> bool:
        for route in routes:
            for key, slot in route.shards:
                if (database, key) in self._units:
                    continue
                if len(self._units) >= RECORDED_DEPENDENCIES_MAX:
                    return False
                place = self._catalog.place_of(slot)
                self._units[database, key] = UnitRead.of(self._node, self._schemas[database], key, place)
        return True
