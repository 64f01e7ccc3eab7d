"""Notes what a query rests on while the leaders answer it, so that its result can be remembered here.

What is noted are the versions of this node's replicas, before each question is sent. They may lag behind the leaders:
then the result is newer than they are, and a replica that is up to date no longer has them. So it is not given again.
"""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cluster.coordinator.catalog import Catalog
from iotdb_cluster.cluster.coordinator.dependencies import Grounds, SchemaRead, UnitRead
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.errors import CallerError, CorruptData
from iotdb_cluster.limits import INT64_MAX, INT64_MIN, WITNESSED_MAX
from iotdb_cluster.query.requests import (
    Aggregate,
    AggregateDevices,
    CloseScan,
    Last,
    MatchSeries,
    MatchSets,
    Nearest,
    OpenScan,
    Pull,
    Request,
    ScanDevices,
    SeriesInfo,
)
from iotdb_cluster.schema import Glob, PathPattern


class Witness:
    """Of one attempt at a statement; begins when meta is up to date."""

    def __init__(self, node: NodeContext, catalog: Catalog) -> None:
        self._node = node
        self._catalog = catalog
        self._index = node.meta.index
        self._schemas: dict[int, SchemaRead] = {}
        self._partitions: dict[int, tuple[SchemaRead, frozenset[int]]] = {}
        self._units: dict[tuple[int, int], UnitRead] = {}
        self._whole = node.settings.consistency == "strong"  # else leaders may know less than this node

    def asked(self, request: Request) -> None:
        """Before it is answered."""
        if self._whole:
            try:
                self._whole = self._note(request)
            except (CallerError, CorruptData):  # there is no replica here, or none that can be read
                self._whole = False

    def grounds(self) -> Grounds | None:
        """None where they are not known, too many, or last for a moment only."""
        if not self._whole:
            return None
        schemas, partitions = tuple(self._schemas.values()), tuple(self._partitions.values())
        return Grounds(self._index, schemas, partitions, tuple(self._units.values()))

    def _note(self, request: Request) -> bool:
        """Whether all is noted that the answer rests on."""
        match request:
            case MatchSeries() | MatchSets():
                return self._note_schemas(request)
            case Aggregate():
                return not len(request.starts) or self._note_points(
                    request.series, int(request.starts[0]), int(request.ends[-1])
                )
            case Last():
                return self._note_points(request.series, request.low, INT64_MAX)
            case OpenScan() | Nearest():
                return self._note_points(request.series, request.low, request.high)
            case ScanDevices() | AggregateDevices():
                lasting = all(part.visible_from == INT64_MIN for part in request.parts)
                return lasting and self._note_units({part.database_id for part in request.parts}, *request.span)
        return isinstance(request, Pull | CloseScan)

    def _note_schemas(self, request: MatchSeries | MatchSets) -> bool:
        if len(request.patterns) > WITNESSED_MAX:
            return False
        exact = isinstance(request, MatchSets) or request.exact
        patterns = [Glob.parse(text) if exact else PathPattern.parse(text) for text in request.patterns]
        for group in self._catalog.touched(*patterns):
            place = self._catalog.schema_place(group)
            state = self._node.machines[place.group].data.schema(group.id, place.slot, place.epoch)
            if state is None:
                return False
            self._schemas.setdefault(group.id, SchemaRead.of(group, place, state))
        return len(self._schemas) <= WITNESSED_MAX

    def _note_points(self, series: Sequence[SeriesInfo], low: int, high: int) -> bool:
        if len(series) > WITNESSED_MAX or any(one.visible_from != INT64_MIN for one in series):
            return False
        return self._note_units({one.storage_group_id for one in series}, low, high)

    def _note_units(self, databases: set[int], low: int, high: int) -> bool:
        interval = self._node.partition_interval
        for identifier in databases:
            schema = self._schemas[identifier]
            directory = schema.state.directory
            self._partitions.setdefault(identifier, (schema, frozenset(directory)))
            for partition in directory:
                begin = partition * interval
                if begin > high or begin + interval <= low or (identifier, partition) in self._units:
                    continue
                if len(self._units) >= WITNESSED_MAX:
                    return False
                place = self._catalog.place(schema.group, partition)
                self._units[identifier, partition] = UnitRead.of(self._node, schema, partition, place)
        return True
