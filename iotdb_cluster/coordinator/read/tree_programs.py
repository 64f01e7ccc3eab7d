"""Runs the tree's queries of a few devices as programs. Those of one are compiled once for each shape and series."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Literal, NamedTuple

from msgspec import structs

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, KIB, MIB
from iotdb_cluster.coordinator.buffered_result import BufferedResult, result_header
from iotdb_cluster.coordinator.read.dependencies import SchemaVersion
from iotdb_cluster.coordinator.read.program_reads import ProgramReads
from iotdb_cluster.coordinator.read.program_runner import ProgramRunner
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.read.statement_statistics import RowsRead, statement_shape
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query import PlanHeader, QueryContext, drive
from iotdb_cluster.query.devices.sets import DatabaseSets, selection_of
from iotdb_cluster.query.metadata.schema_reads import FindSeries, FindSets
from iotdb_cluster.query.operators.flat import PLACEHOLDER
from iotdb_cluster.query.planner import prepare_query
from iotdb_cluster.query.planner.choice import dialect_for
from iotdb_cluster.query.planner.programs import (
    DeviceQuery,
    TreeProgram,
    device_query,
    is_reusable,
    may_flatten,
    needs_no_cursor,
)
from iotdb_cluster.query.programs import DEVICES_MAX, SERIES_MAX, NotAProgram, Points, Program
from iotdb_cluster.query.requests import Aggregate, Latest, MatchSeries, MatchSets, ReadPages, Request, SeriesInfo
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.runtime.cancellation import Abandoned
from iotdb_cluster.schema import NO_FILTER
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.storage.rows.grouping import SeriesKey

PROGRAMS_BYTES_MAX = 8 * MIB
PROGRAM_BYTES = 4 * KIB  # the estimated memory of a program, ...
COLUMN_BYTES = KIB  # ... of each of its columns, ...
CHAR_BYTES = 50  # ... and of each character of its query
_PATH = attrgetter("path")


class _DeviceReads(NamedTuple):
    """The `DeviceReads` of one run. `oldest` returns a device's lowest time that has not expired."""

    reads: ProgramReads
    schema: SchemaVersion
    device: str
    oldest: Callable[[str], int]

    def rows(self, program: Program) -> RowBatch:
        if program.devices[0] == PLACEHOLDER:
            program.devices = (self.device,)
        oldest, *others = set(map(self.oldest, program.devices))
        if others:
            raise Abandoned
        program.low = max(program.low, oldest)
        return self.reads.run(self.schema, program)

    def latest(self, device: str, series: Sequence[SeriesKey], low: int, high: int) -> Points:
        device = self.device if device == PLACEHOLDER else device
        return self.reads.latest(self.schema, device, series, max(low, self.oldest(device)), high)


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
        self, text: str, query: Query, context: QueryContext, rows_max: int, indexes: ReadIndexes, rows_read: RowsRead
    ) -> BufferedResult | None:
        """Return the whole result of a query, or None if it needs the distributed path."""
        shape, result = (context.user, statement_shape(text, is_table_sql=False)), None
        if may_flatten(query) and not ("*" in query.from_[0] and needs_no_cursor(query)):
            result = await self._runner.run(partial(self._run, query, context), shape, rows_max, indexes, rows_read)
        if result is None and needs_no_cursor(query):
            run = partial(self._run_unflattened, query, context, rows_max)
            result = await self._runner.run(run, (shape, "unflattened"), rows_max, indexes, rows_read)
        return result

    def _run_unflattened(
        self, query: Query, context: QueryContext, rows_max: int, reads: ProgramReads
    ) -> tuple[ResultHeader, RowBatch]:
        """Run a query's operators, and serve their requests at once. Its series must be in one database."""
        schemas: list[SchemaVersion] = []

        def respond(request: Request) -> object:
            match request:
                case MatchSeries() | MatchSets():
                    schemas.append(self._schema_of(request.patterns, schemas, reads))
                    return self._match_many(request, context, schemas[0])
                case Aggregate() | Latest() | ReadPages():
                    return reads.execute(schemas[0], request)
            raise NotAProgram

        try:
            plan = drive(prepare_query(query, context), respond)
            rows = drive(plan.fetch(rows_max + 1), respond)
        except NotAProgram:
            raise Abandoned from None  # it was planned in vain, so its shape is tried less often
        if not plan.ended or not schemas:
            raise Abandoned
        reads.require_current({META_GROUP, schemas[0].location.group})  # it may have read no points
        return result_header(plan.header), rows

    def _match_many(self, request: MatchSeries | MatchSets, context: QueryContext, schema: SchemaVersion) -> object:
        """Match patterns for a user who may read everything below them."""
        node, state, database = self._node, self._node.meta.state, schema.database
        if (readable := state.auth.readable(context.user, schema=False)) is not None:
            subtrees = tuple([grant[:-2] for grant in readable if grant.endswith(".**")])
            if not all(pattern.startswith(subtrees) for pattern in request.patterns):
                raise NotAProgram
        oldest = node.valid_from_by_device(context.now_ms, database)
        if isinstance(request, MatchSeries):
            return [each[: request.limit] for each in self._match(schema, request.patterns, request.exact, oldest)]
        read = FindSets(request.groups, NO_FILTER, node.settings.float_precision)
        if not read.is_quick(schema.tree, "") or len((sets := read.run(schema.tree, "")).devices) > DEVICES_MAX:
            raise NotAProgram
        rules = [path for path, _ in state.ttl_rules]
        return selection_of([DatabaseSets(database.path, database.id, sets, oldest, rules)])

    def _schema_of(
        self, patterns: Sequence[str], earlier: Sequence[SchemaVersion], reads: ProgramReads
    ) -> SchemaVersion:
        """Return the schema of the only database that patterns can match, if they are the first of their query."""
        database = self._node.meta.state.live_database_of(patterns[0])
        if database is None or earlier or not all(each.startswith(f"{database.path}.") for each in patterns):
            raise NotAProgram
        return reads.schema(database_ref(database))

    def _run(self, query: Query, context: QueryContext, reads: ProgramReads) -> tuple[ResultHeader, RowBatch]:
        parts = device_query(query)
        if parts is not None and (database := self._node.meta.state.live_database_of(parts.device)) is not None:
            schema = reads.schema(database_ref(database))
            if (program := self._shared_program(query, parts, context, schema)) is not None:
                shown = display_path(parts.device) if context.dialect.backquoted_names else parts.device
                read = self._reader(query, context, program, parts.device, schema, reads)
                return _header(program.header, shown), program.run(query.grouping, parts.low, parts.high, shown, read)
        return self._run_once(query, context, reads)

    def _run_once(self, query: Query, context: QueryContext, reads: ProgramReads) -> tuple[ResultHeader, RowBatch]:
        """Compile a query as it is, and run it. Its series must be in one database."""
        schemas: list[SchemaVersion] = []

        def match(request: MatchSeries) -> list[list[SeriesInfo]]:
            schemas.append(self._schema_of(request.patterns, schemas, reads))
            return self._match(schemas[0], request.patterns, request.exact)

        try:
            program = TreeProgram(query, context, match)
        except NotAProgram:
            raise Abandoned from None  # it was planned in vain, so its shape is tried less often
        if any(PLACEHOLDER in path for path in program.paths):
            raise NotAProgram
        read = self._reader(query, context, program, PLACEHOLDER, schemas[0], reads)
        return result_header(program.header), program.run(query.grouping, INT64_MIN, INT64_MAX, PLACEHOLDER, read)

    def _reader(
        self,
        query: Query,
        context: QueryContext,
        program: TreeProgram,
        device: str,
        schema: SchemaVersion,
        reads: ProgramReads,
    ) -> _DeviceReads:
        """Check the user's privileges, and return the reads with `device` in place of the placeholder."""
        auth = self._node.meta.state.auth
        if context.user != auth.administrator and not all(
            auth.permits(context.user, query.operation, path.replace(PLACEHOLDER, device)) for path in program.paths
        ):
            raise NotAProgram
        return _DeviceReads(reads, schema, device, self._node.valid_from_by_device(context.now_ms, schema.database))

    def _shared_program(
        self, query: Query, parts: DeviceQuery, context: QueryContext, schema: SchemaVersion
    ) -> TreeProgram | None:
        """Return the program of a query's shape for all devices with the same series, if there is one."""
        if not context.dialect.exact_patterns and schema.tree.has_devices_below(parts.device):  # its paths are prefixes
            return None
        series = schema.tree.measurements(parts.device)  # a set that only one device has is edited in place
        dialect = dialect_for(query, context.dialect)
        key = parts.shape, id(series), series.digest, dialect, context.zone, context.series_max
        if (program := self._programs.get(key)) is None:
            size, program = PROGRAM_BYTES + CHAR_BYTES * len(repr(parts.shape)), "none"
            if is_reusable(parts.shape):
                with suppress(NotAProgram, CallerError):
                    match = partial(self._match_placeholder, schema, parts.device)
                    program = TreeProgram(parts.shape, replace(context, dialect=dialect), match)
                    size += COLUMN_BYTES * (len(program.header.columns) + len(program.paths))
            self._programs.put(key, program, size)
        return None if isinstance(program, str) else program

    def _match_placeholder(self, schema: SchemaVersion, device: str, request: MatchSeries) -> list[list[SeriesInfo]]:
        patterns = tuple(device + pattern.removeprefix(PLACEHOLDER) for pattern in request.patterns)
        matches = self._match(schema, patterns, request.exact)
        if any(series.device != device for each in matches for series in each):
            raise NotAProgram
        return [list(map(_of_placeholder, each)) for each in matches]

    def _match(
        self,
        schema: SchemaVersion,
        patterns: tuple[str, ...],
        exact: bool,
        oldest: Callable[[str], int] = lambda _: INT64_MIN,
    ) -> list[list[SeriesInfo]]:
        read = FindSeries(patterns, SERIES_MAX + 1, exact=exact)
        if not read.is_quick(schema.tree, ""):
            raise NotAProgram
        matches = read.run(schema.tree, "")
        if sum(map(len, matches)) > SERIES_MAX:
            raise NotAProgram
        describe = partial(self._catalog.series_info, schema.database)
        return [sorted([describe(series, oldest(series.device)) for series in each], key=_PATH) for each in matches]


def _of_placeholder(series: SeriesInfo) -> SeriesInfo:
    return structs.replace(series, path=f"{PLACEHOLDER}.{series.measurement}", tags=(), attributes=())


def _header(header: PlanHeader, device: str) -> ResultHeader:
    """Return the header of a program's result, with a device in place of the placeholder."""
    columns = tuple([name.replace(PLACEHOLDER, device) for name in header.columns])
    index = header.name_index and {name.replace(PLACEHOLDER, device): at for name, at in header.name_index.items()}
    return result_header(header, columns, index)
