"""What the result of a query rests on, and whether it stands: meta, the schemas and the points of the units read."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from iotdb_cluster.cluster.coordinator.catalog import Place
from iotdb_cluster.cluster.coordinator.known import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.data import NotReady, StorageGroupState
from iotdb_cluster.schema import SchemaTree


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
    def stands(self) -> bool:
        state = self.state
        return state.tree is self.tree and self.tree.version == self.version and state.epoch == self.epoch

    def stands_at(self, node: NodeContext) -> bool:
        """Whether it is also the schema that the node reads there. Raises CallerError."""
        place = self.place
        return (
            self.stands and node.machines[place.group].data.schema(self.group.id, place.slot, place.epoch) is self.state
        )


class UnitRead(NamedTuple):
    """Of a unit the version of its points; None where it had none yet."""

    schema: SchemaRead
    partition: int
    place: Place
    version: tuple[int, int] | None

    @classmethod
    def of(cls, node: NodeContext, schema: SchemaRead, partition: int, place: Place) -> UnitRead:
        """As it is now. Raises CallerError or CorruptData."""
        version = None
        try:
            data = node.machines[place.group].data
            version = data.version(schema.group.id, partition, place.slot, place.epoch, schema.epoch)
        except NotReady as refusal:
            if not refusal.unit_closed:
                raise
        return cls(schema, partition, place, version)

    def stands_at(self, node: NodeContext) -> bool:
        """Raises CallerError or CorruptData."""
        return UnitRead.of(node, self.schema, self.partition, self.place).version == self.version


@dataclass(slots=True)
class Grounds:
    """What a result rests on.

    `index` is that of meta; `partitions` are all that the storage groups had whose points were read. `stood`: how far
    each replica was when all this was last found unchanged, which need not be looked at again before they go on.
    """

    index: int
    schemas: tuple[SchemaRead, ...]
    partitions: tuple[tuple[SchemaRead, frozenset[int]], ...]
    units: tuple[UnitRead, ...]
    groups: frozenset[int] = field(init=False)  # data groups whose replicas must be up to date, beside meta
    stood: list[tuple[int, int]] = field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self.groups = frozenset(one.place.group for some in (self.schemas, self.units) for one in some)

    def stand_at(self, node: NodeContext) -> bool:
        """Raises CallerError or CorruptData."""
        if node.meta.index != self.index:
            return False
        replicas = [node.machines[group].data for group in self.groups]
        now = [(data.life, data.applied) for data in replicas]
        if now != self.stood:
            if not self._unchanged(node):
                return False
            self.stood = now
        return True

    def _unchanged(self, node: NodeContext) -> bool:
        return (
            all(schema.stands_at(node) for schema in self.schemas)
            and all(schema.state.directory.keys() == had for schema, had in self.partitions)
            and all(unit.stands_at(node) for unit in self.units)
        )
