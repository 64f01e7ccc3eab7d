"""Tracks what a cached query result depends on: the meta state, and the versions of the schemas and shards read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.limits import INT64_MIN, RECORDED_DEPENDENCIES_MAX
from iotdb_cluster.coordinator.schema.catalog import SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.query.requests import (
    DevicePart,
)
from iotdb_cluster.schema import SchemaTree


@dataclass(frozen=True, slots=True)
class SchemaVersion:
    """The version of a database's schema at the time that a query read it."""

    database: DatabaseRef
    location: SlotLocation
    state: DatabaseState
    tree: SchemaTree
    version: int
    epoch: int

    @classmethod
    def read(cls, node: NodeContext, database: DatabaseRef, location: SlotLocation) -> SchemaVersion | None:
        """Return the schema's version in the local replica, or None if there is no schema yet. Raises CallerError."""
        state = node.machines[location.group].data.schema(database.id, location.slot, location.epoch)
        return None if state is None else cls(database, location, state, state.tree, state.tree.version, state.epoch)

    @property
    def is_unchanged(self) -> bool:
        state = self.state
        return state.tree is self.tree and self.tree.version == self.version and state.epoch == self.epoch

    @property
    def directory_version(self) -> tuple[int, int]:
        """The version of the database's shard directory, which changes whenever a device may have gained a shard.

        The list of first devices only grows, so its length identifies its content.
        """
        return self.state.directory_changes, len(self.state.sharding.first_devices)

    def is_valid_at(self, node: NodeContext) -> bool:
        """Return whether the node's replica still has this version of the schema. Raises CallerError."""
        location = self.location
        return (
            self.is_unchanged
            and node.machines[location.group].data.schema(self.database.id, location.slot, location.epoch) is self.state
        )


class ShardVersion(NamedTuple):
    """The version of a shard's points when a query read them; `version` is None if the shard had no points."""

    schema: SchemaVersion
    shard_key: int
    location: SlotLocation
    version: tuple[int, int] | None

    @classmethod
    def of(cls, node: NodeContext, schema: SchemaVersion, shard_key: int, location: SlotLocation) -> ShardVersion:
        """Read a shard's current version from the local replica. Raises CallerError or CorruptData."""
        version = None
        try:
            data = node.machines[location.group].data
            version = data.version(schema.database.id, shard_key, location.slot, location.epoch, schema.epoch)
        except NotReady as refusal:
            if not refusal.shard_closed:
                raise
        return cls(schema, shard_key, location, version)

    def is_valid_at(self, node: NodeContext) -> bool:
        """Return whether the node's replica still has this version of the shard. Raises CallerError or CorruptData."""
        return ShardVersion.of(node, self.schema, self.shard_key, self.location).version == self.version


@dataclass(slots=True)
class Dependencies:
    """The versions of everything that a query result was computed from.

    `directories` has the version of each shard directory that was used to find points. `validated_at` has the position
    of each replica at the last validation, which need not be repeated until one advances.
    """

    meta_index: int
    schemas: tuple[SchemaVersion, ...]
    directories: tuple[tuple[SchemaVersion, tuple[int, int]], ...]
    shards: tuple[ShardVersion, ...]
    groups: frozenset[int] = field(init=False)  # data groups whose replicas must be up to date, besides meta
    validated_at: list[tuple[int, int]] = field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self.groups = frozenset(
            version.location.group for versions in (self.schemas, self.shards) for version in versions
        )

    def are_valid_at(self, node: NodeContext) -> bool:
        """Return whether all dependencies are unchanged in the node's replicas. Raises CallerError or CorruptData."""
        if node.meta.state.decided != self.meta_index:
            return False
        replicas = [node.machines[group].data for group in self.groups]
        positions = [(data.instance_id, data.applied) for data in replicas]
        if positions != self.validated_at:
            if not self._are_unchanged(node):
                return False
            self.validated_at = positions
        return True

    def _are_unchanged(self, node: NodeContext) -> bool:
        return (
            all(schema.is_valid_at(node) for schema in self.schemas)
            and all(schema.directory_version == version for schema, version in self.directories)
            and all(shard.is_valid_at(node) for shard in self.shards)
        )


class DependencyRecorder:
    """Records the dependencies of one attempt at a statement.

    The distributed path records the versions of this node's replicas before it sends a request. If they lag behind the
    leaders, the result is newer than they are; an up-to-date replica then has other versions, so it is never reused.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.meta_index = node.meta.state.decided
        self.schemas: dict[int, SchemaVersion] = {}  # by database
        self.shards: dict[tuple[int, int], ShardVersion] = {}  # by database and key
        self._directories: list[tuple[SchemaVersion, tuple[int, int]]] = []
        self._complete = True

    def dependencies(self) -> Dependencies | None:
        """Return the recorded dependencies, or None if the result must not be cached.

        That is so if the dependencies are unknown or too many, or if a TTL makes the result depend on the time.
        """
        if not self._complete:
            return None
        return Dependencies(
            self.meta_index, tuple(self.schemas.values()), tuple(self._directories), tuple(self.shards.values())
        )

    def add_schema(self, schema: SchemaVersion) -> None:
        if schema.database.id not in self.schemas:
            self.schemas[schema.database.id] = schema
            self._directories.append((schema, schema.directory_version))

    def record_parts(self, parts: Sequence[DevicePart]) -> None:
        """Mark the result as uncacheable if a TTL applies to any of these parts."""
        for part in parts:
            self._complete &= part.visible_from == INT64_MIN

    def record_schema(self, database: DatabaseRef, location: SlotLocation) -> None:
        """Record the current version of a schema in this node's replica."""
        if not self._complete:
            return
        try:
            schema = SchemaVersion.read(self._node, database, location)
        except CallerError:  # this node has no readable replica
            schema = None
        if schema is None or len(self.schemas) >= RECORDED_DEPENDENCIES_MAX:
            self._complete = False
        else:
            self.add_schema(schema)

    def admit_shards(self, count: int) -> bool:
        """Return whether a request's shards should be recorded. Too many make the result uncacheable."""
        self._complete &= count <= RECORDED_DEPENDENCIES_MAX
        return self._complete

    def record_shard(self, database_id: int, key: int, location: SlotLocation) -> None:
        """Record the current version of a shard in this node's replica."""
        if not self._complete or (database_id, key) in self.shards:
            return
        self._complete = len(self.shards) < RECORDED_DEPENDENCIES_MAX
        try:
            self.shards[database_id, key] = ShardVersion.of(self._node, self.schemas[database_id], key, location)
        except CallerError, CorruptData:  # this node has no readable replica
            self._complete = False
