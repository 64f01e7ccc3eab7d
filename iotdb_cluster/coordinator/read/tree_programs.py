"""Runs the tree's queries of one device as programs, which are compiled once for each shape and measurement set."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import replace
from functools import partial
from typing import Literal

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN, KIB, MIB
from iotdb_cluster.coordinator.buffered_result import BufferedResult, result_header
from iotdb_cluster.coordinator.read.dependencies import SchemaVersion
from iotdb_cluster.coordinator.read.program_reads import ProgramReads
from iotdb_cluster.coordinator.read.program_runner import ProgramRunner
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.read.statement_statistics import RowsRead
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.query import PlanHeader, QueryContext
from iotdb_cluster.query.metadata.schema_reads import FindSeries
from iotdb_cluster.query.operators.flat import PLACEHOLDER
from iotdb_cluster.query.planner.choice import dialect_for
from iotdb_cluster.query.planner.programs import DeviceQuery, TreeProgram, device_query
from iotdb_cluster.query.programs import SERIES_MAX, NotAProgram
from iotdb_cluster.query.requests import MatchSeries, SeriesInfo
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.names import display_path

PROGRAMS_BYTES_MAX = 8 * MIB
PROGRAM_BYTES = 4 * KIB  # the estimated memory of a program, ...
COLUMN_BYTES = KIB  # ... of each of its columns, ...
CHAR_BYTES = 50  # ... and of each character of its query


class TreePrograms:
    """The compiled shapes of one node."""

    def __init__(self, services: ReadServices, runner: ProgramRunner) -> None:
        self._node = services.node
        self._catalog = services.catalog
        self._runner = runner
        self._programs = Cache[Hashable, TreeProgram | Literal["none"]](
            "tree_programs", bytes_max=PROGRAMS_BYTES_MAX, grows=True
        )

    async def try_execute(
        self, query: Query, context: QueryContext, rows_max: int, indexes: ReadIndexes, rows_read: RowsRead
    ) -> BufferedResult | None:
        """Return the whole result of a query, or None if it needs the distributed path."""
        if (parts := device_query(query)) is None:
            return None
        call = partial(self._run, query, parts, context)
        return await self._runner.run(call, (context.user, parts.shape), rows_max, indexes, rows_read)

    def _run(
        self, query: Query, parts: DeviceQuery, context: QueryContext, reads: ProgramReads
    ) -> tuple[ResultHeader, RowBatch]:
        node, device, dialect = self._node, parts.device, context.dialect
        if (database := node.meta.state.live_database_of(device)) is None:
            raise NotAProgram
        schema = reads.schema(database_ref(database))
        if not dialect.exact_patterns and schema.tree.has_devices_below(device):  # its paths are prefixes
            raise NotAProgram
        program = self._program(query, parts, context, schema)
        auth = node.meta.state.auth
        if context.user != auth.administrator and not all(
            auth.permits(context.user, query.operation, f"{device}.{name}") for name in program.names
        ):
            raise NotAProgram
        shown = display_path(device) if dialect.backquoted_names else device
        visible_from = node.valid_from(context.now_ms, node.ttl_of(schema.database)(device))
        return _header(program.header, shown), reads.run(schema, program.bind(parts, shown, visible_from))

    def _program(self, query: Query, parts: DeviceQuery, context: QueryContext, schema: SchemaVersion) -> TreeProgram:
        series = schema.tree.measurements(parts.device)  # a set that only one device has is edited in place
        settings = dialect_for(query, context.dialect), context.zone, context.series_max
        key = parts.shape, id(series), series.digest, settings
        if (program := self._programs.get(key)) is None:
            size = PROGRAM_BYTES + CHAR_BYTES * len(repr(parts.shape))
            try:
                program = TreeProgram(query, parts.shape, context, partial(self._match, schema, parts.device))
                size += COLUMN_BYTES * (len(program.header.columns) + len(program.names))
            except NotAProgram, CallerError:
                program = "none"
            self._programs.put(key, program, size)
        if isinstance(program, str):
            raise NotAProgram
        return program

    def _match(self, schema: SchemaVersion, device: str, request: MatchSeries) -> list[list[SeriesInfo]]:
        patterns = tuple(device + pattern.removeprefix(PLACEHOLDER) for pattern in request.patterns)
        read = FindSeries(patterns, SERIES_MAX + 1, exact=request.exact)
        if not read.is_quick(schema.tree, ""):
            raise NotAProgram
        matches = read.run(schema.tree, "")
        if sum(map(len, matches)) > SERIES_MAX or any(series.device != device for each in matches for series in each):
            raise NotAProgram
        return [[self._catalog.series_info(schema.database, series, INT64_MIN) for series in each] for each in matches]


def _header(header: PlanHeader, device: str) -> ResultHeader:
    """Return the header of a program's result, with a device in place of the placeholder."""
    columns = tuple([name.replace(PLACEHOLDER, device) for name in header.columns])
    index = header.name_index and {name.replace(PLACEHOLDER, device): at for name, at in header.name_index.items()}
    return result_header(replace(header, columns=columns, name_index=index))
