"""Executes schema changes and deletes on the coordinator: databases, series, TTLs and points."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from itertools import compress, count, islice
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.maintenance import freeze_before_drop
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema
from iotdb_cluster.cluster.transport.messages import AWAIT_DELETE, AwaitDelete
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.schema.series_creation import create_declared
from iotdb_cluster.data.entries import AlterSeries, DeleteIntent, IntentKind
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.meta import DatabaseRecord, commands, mark_ttl_active
from iotdb_cluster.meta.undo_selections import Effect, Selection, globs_of
from iotdb_cluster.query.metadata.schema_reads import (
    CoveringPatterns,
    FindSeries,
    ListDevices,
    PrefixAliases,
    SchemaRead,
)
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.turns import paced_batches
from iotdb_cluster.schema import (
    NO_FILTER,
    AliasMatching,
    Glob,
    PathPattern,
    SeriesChange,
    SeriesDeclaration,
    SeriesFilter,
    SeriesSpec,
    check_series_path,
    join_path,
    parent_path,
    path_does_not_exist,
    split_device,
    split_path,
)
from iotdb_cluster.schema.client_declarations import with_alignment
from iotdb_cluster.schema.globs import ANY, ANY_DEPTH, is_glob_node

ITEMS_PER_STEP = 1_000  # series or devices that are handled without yielding the event loop
ERRORS_SHOWN_MAX = 20  # messages in the error of a delete that spans many databases
PATTERNS_PER_DELETE = 100  # patterns per delete intent; each takes about 0.1 ms to apply
DELETE_ATTEMPTS_MAX = 5  # if series that a delete must spare keep appearing among its patterns
# The codes that 1.0+ clients get for PATH_ALREADY_EXIST if the conflict is not a series with the same path.
DATABASE_EXISTS, CONFLICTING_SERIES, DATABASE_BELOW = 501, 506, 529
TEMPLATE_SET = 516


@dataclass(slots=True)
class _Batch:
    """The series to create in one database, with their indexes in the client's call."""

    database: DatabaseRef
    indexes: list[int]
    specs: list[SeriesSpec]


_EFFECTS = {IntentKind.RANGE: Effect.DELETES_POINTS, IntentKind.TIMESERIES: Effect.DELETES_SERIES}


class SchemaChanges:
    """Executes schema changes and deletes."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog) -> None:
        self._node = node
        self._catalog = catalog
        self._undo: UndoableStatement | None = None

    def recording(self, undo: UndoableStatement | None) -> SchemaChanges:
        """Return an executor whose deletes belong to a statement that can be undone. Other deletes are final."""
        changes = copy(self)
        changes._undo = undo
        return changes

    # --- databases ----------------------------------------------------------------------------------------------------

    async def create_database(self, path: str, deadline: Deadline) -> None:
        try:
            await self._node.meta.propose(commands.CreateDatabase(path), deadline)
        except CallerError as error:
            if error.code not in (Status.PATH_ALREADY_EXIST, Status.PATH_ILLEGAL):
                raise
            await self._node.meta.barrier(deadline)
            enclosing = self._node.meta.state.database_of(path)
            fallback_code = DATABASE_BELOW if error.code == Status.PATH_ALREADY_EXIST else 0
            detailed_code = fallback_code if enclosing is None else DATABASE_EXISTS
            raise CallerError(error.code, error.message, detailed_code=detailed_code) from None

    async def delete_databases(self, paths: Sequence[str], exact: bool, deadline: Deadline) -> None:
        """Drop databases and wait until they are gone. The drops continue even if the deadline passes."""
        await self._node.meta.barrier(deadline)
        if exact:
            paths = self._matching_databases(paths)
        matches = [self._node.meta.state.databases(PathPattern.parse(path)) for path in paths]
        if all(matches):  # otherwise the command is refused
            await freeze_before_drop(self._node, [database for match in matches for database in match], deadline)
        propose = self._node.meta.propose if self._undo is None else self._undo.drop
        result = await propose(commands.DropDatabases(paths), deadline)
        if "undo" in result:
            await self._node.meta.settle(deadline)  # the groups learn of this drop only from their nodes' meta state
        pause_ms = 2.0
        while any(not item.is_set_aside for item in filter(None, map(self._node.meta.state.database, result["ids"]))):
            if deadline.left_ms <= pause_ms:
                raise CallerError(
                    Status.TIME_OUT,
                    f"the deletion of {', '.join(result['paths'])} is still in progress and will complete",
                )
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = min(pause_ms * 1.5, 50.0)

    def _matching_databases(self, patterns: Sequence[str]) -> list[str]:
        globs = [Glob.parse(text) for text in patterns]
        databases = self._node.meta.state.databases(dropping=True)
        matched = [
            database.path for database in databases if any(glob.matches(split_path(database.path)) for glob in globs)
        ]
        if not matched:
            raise path_does_not_exist(", ".join(patterns))
        return matched

    async def alter_database(self, path: str, options: Sequence[str], deadline: Deadline) -> None:
        """Validate an ALTER DATABASE. Region counts are accepted but ignored, since all databases share the groups."""
        await self._node.meta.barrier(deadline)
        if path not in {database.path for database in self._node.meta.state.databases()}:
            raise path_does_not_exist(path)
        for option in options:
            if not option.endswith("region_group_num"):
                raise CallerError(
                    Status.METADATA_ERROR,
                    f"ALTER DATABASE cannot change {option.upper()}: use SET TTL",
                    detailed_code=525,
                )

    async def set_ttl(self, path: str, ttl_ms: int | None, deadline: Deadline) -> None:
        if ttl_ms is None:
            await self._node.meta.propose(commands.SetTtl(path, None), deadline)
        else:
            stored = mark_ttl_active(ttl_ms) if self._node.meta.state.has_legacy_time_units else ttl_ms
            await self._node.meta.propose(commands.SetTtl(path, stored), deadline)
        await self._node.meta.settle(deadline)  # from now on no node proposes expiries based on the former TTL

    async def set_path_ttl(self, path: str, ttl_ms: int | None, deadline: Deadline) -> None:
        """Set the TTL of a database, a device or everything below a path. With None, points never expire."""
        if path == "root":  # neither a device nor a database
            return
        await self._node.meta.propose(commands.SetPathTtl(path, ttl_ms), deadline)
        await self._node.meta.settle(deadline)

    async def unset_path_ttl(self, path: str, deadline: Deadline) -> None:
        if path == "root":
            raise CallerError(Status.PATH_ILLEGAL, "root is not a device: to set a TTL on all data, use root.**")
        try:
            await self._node.meta.propose(commands.UnsetPathTtl(path), deadline)
        except CallerError as error:
            if path != "root.**" or error.code != Status.TIMESERIES_NOT_EXIST:  # root.** is always listed
                raise
        await self._node.meta.settle(deadline)

    # --- series -------------------------------------------------------------------------------------------------------

    async def create_series(
        self, specs: Sequence[SeriesSpec | CallerError], deadline: Deadline
    ) -> list[CallerError | None]:
        """Create series, and return an error or None for each. Errors among `specs` are passed through."""
        outcomes: list[CallerError | None] = [spec if isinstance(spec, CallerError) else None for spec in specs]
        pending = {index: spec for index, spec in enumerate(specs) if not isinstance(spec, CallerError)}
        while True:
            await self._create_all(pending, outcomes, deadline)
            # Retry the series whose database was deleted meanwhile; it is then created again.
            failed = compress(count(), outcomes)
            pending = {
                index: pending[index] for index in failed if index in pending and _is_database_missing(outcomes[index])
            }
            if not pending or deadline.passed:
                return outcomes
            await self._catalog.refresh(deadline)

    async def create_together(
        self,
        names: Sequence[tuple[str, str | None]],
        build_specs: Callable[[], Sequence[SeriesSpec]],
        dialect: Dialect,
        deadline: Deadline,
    ) -> None:
        """Create series of one device with 0.13+ semantics: all or none, and none above or below another series.

        `names` has the path and alias of each. `build_specs()` may raise, so it is called only after the check for
        existing series, whose error takes precedence.
        """
        nodes = check_series_path(names[0][0])
        device = parent_path(names[0][0])
        database = await self._catalog.ensure_database(device, deadline)
        self._refuse_template(names[0][0], device)
        aliases = {f"{device}.{alias}": (alias, path) for path, alias in names if alias is not None}
        paths = [path for path, _ in names]
        length = len(split_path(database.path)) + 1
        above = [join_path(nodes[:end]) for end in range(length, len(nodes))]
        below = {f"{path}.**": path for path in paths}
        patterns = [*aliases, *paths, *above, *below]
        matched = await self._select_in(database, patterns, deadline, limit=1)
        conflicts = {pattern: series[0] for pattern, series in zip(patterns, matched, strict=True) if series}
        for pattern, (alias, path) in aliases.items():
            if pattern in conflicts:
                raise CallerError(Status.ALIAS_ALREADY_EXIST, f"Alias [{alias}] for Path [{path}] already exist")
        for path in paths:
            if path in conflicts:
                raise CallerError(Status.PATH_ALREADY_EXIST, f"Path [{path}] already exist")
        specs = build_specs()
        for pattern in (*above, *below):
            if pattern in conflicts:
                text = f"Path [{below.get(pattern, conflicts[pattern])}] already exist"
                raise CallerError(Status.PATH_ALREADY_EXIST, text, detailed_code=CONFLICTING_SERIES)
        checked = await self.match_alignment(specs, dialect, deadline)
        for spec in checked:
            if isinstance(spec, CallerError):
                raise spec
        for outcome in await self.create_series(checked, deadline):
            if outcome is not None:
                raise outcome

    def _refuse_template(self, path: str, device: str) -> None:
        templates = self._node.meta.state.templates
        templated = templates.path_of(device) if templates.paths else None
        if templated is not None:
            raise CallerError(
                Status.METADATA_ERROR,
                f"Cannot create timeseries [{path}] since device template [{templates.paths[templated]}] already set "
                f"on path [{templated}].",
                detailed_code=TEMPLATE_SET,
            )

    async def match_alignment(
        self, specs: Sequence[SeriesSpec | CallerError], dialect: Dialect, deadline: Deadline
    ) -> list[SeriesSpec | CallerError]:
        """Give each spec the alignment of its device, or replace it by error 319 if the dialect must state that."""
        aligned: dict[str, bool] = {}
        checked: list[SeriesSpec | CallerError] = []
        async for step in paced_batches(specs, ITEMS_PER_STEP):
            devices = dict.fromkeys(parent_path(spec.path) for spec in step if isinstance(spec, SeriesSpec))
            for database, members in (await self._by_database(devices, deadline)).items():
                aligned |= (await self._catalog.look_up(database, dict.fromkeys(members, ()), deadline)).aligned
            checked += [
                spec if isinstance(spec, CallerError) else _match_alignment(spec, aligned, dialect) for spec in step
            ]
        return checked

    async def _by_database(self, devices: Iterable[str], deadline: Deadline) -> dict[DatabaseRef, list[str]]:
        by_database: dict[DatabaseRef, list[str]] = {}
        for device in devices:
            by_database.setdefault(await self._catalog.ensure_database(device, deadline), []).append(device)
        return by_database

    async def ensure_measurements(
        self, devices: Iterable[str], measurements: Mapping[str, SeriesDeclaration], deadline: Deadline
    ) -> None:
        """Create the given measurements on each of these existing devices, unless it has them already."""
        async for step in paced_batches(devices, ITEMS_PER_STEP):
            for name in measurements:
                check_series_path(f"{step[0]}.{name}")
            for database, members in (await self._by_database(step, deadline)).items():
                await self._catalog.ensure(database, [(measurements, members)], deadline)

    async def _create_all(
        self, pending: Mapping[int, SeriesSpec], outcomes: list[CallerError | None], deadline: Deadline
    ) -> None:
        batches: dict[int, _Batch] = {}
        async for step in paced_batches(pending.items(), ITEMS_PER_STEP):
            databases: dict[str, DatabaseRef] = {}
            for index, spec in step:
                outcomes[index] = None
                try:
                    check_series_path(spec.path)
                    device = split_device(spec.path)[0]
                    if device not in databases:
                        databases[device] = await self._catalog.ensure_database(device, deadline)
                except CallerError as error:
                    outcomes[index] = error
                    continue
                batch = batches.setdefault(databases[device].id, _Batch(databases[device], [], []))
                batch.indexes.append(index)
                batch.specs.append(spec)
        await asyncio.gather(*(self._create(batch, outcomes, deadline) for batch in batches.values()))

    async def _create(self, batch: _Batch, outcomes: list[CallerError | None], deadline: Deadline) -> None:
        created = await create_declared(self._catalog, batch.database, batch.specs, deadline)
        for index, outcome in zip(batch.indexes, created, strict=True):
            outcomes[index] = outcome

    async def alter(self, path: str, change: SeriesChange, deadline: Deadline) -> None:
        await self._node.meta.barrier(deadline)
        database = self._node.meta.state.database_of(path)
        if database is None:
            raise path_does_not_exist(path)
        if self._node.meta.state.templates.path_of(path) and await self.select(
            path, SeriesFilter(template="*"), deadline
        ):
            text = f"{path} comes from a device template, so it cannot have tags, attributes or an alias"
            raise CallerError(Status.METADATA_ERROR, text, detailed_code=TEMPLATE_SET)
        await self._catalog.propose_at_schema_slot(database_ref(database), AlterSeries(path, change), deadline)

    async def delete_series(self, paths: Sequence[str], deadline: Deadline) -> list[CallerError | None]:
        """Delete the series that match 0.12 patterns. Return an error or None per pattern, 304 if it has no match."""
        await self._node.meta.barrier(deadline)
        outcomes: list[CallerError | None] = []
        for path in paths:
            outcomes.append(None)
            try:
                pattern = PathPattern.parse(path)
                if not await self._delete(pattern, DeleteIntent(IntentKind.TIMESERIES, (pattern,)), deadline):
                    raise path_does_not_exist(path)
            except CallerError as error:
                outcomes[-1] = error
        return outcomes

    async def delete_selected_series(self, paths: Sequence[str], deadline: Deadline) -> None:
        """Delete all series that match the globs. Raises 304 if there are none."""
        await self._node.meta.barrier(deadline)
        globs = [Glob.parse(path) for path in paths]
        # Spare the series of templates, which are deleted by deactivating the template.
        choice = SeriesFilter(template="") if self._node.meta.state.templates.paths else NO_FILTER
        kind = IntentKind.TIMESERIES
        if not any([await self._delete_selected(glob, kind, deadline, choice=choice) for glob in globs]):
            raise CallerError(
                Status.TIMESERIES_NOT_EXIST,
                f"Timeseries [{', '.join(paths)}] does not exist or is represented by device template",
            )

    async def delete_points(self, paths: Sequence[str], exact: bool, low: int, high: int, deadline: Deadline) -> None:
        """Delete the points with low <= time <= high of all matching series, if there are any."""
        if low > high:
            return
        await self._node.meta.barrier(deadline)
        first, last = INT64_MIN, INT64_MAX
        if low > INT64_MIN:
            first = low // self._node.partition_interval
        if high < INT64_MAX:
            last = high // self._node.partition_interval
        times = (low, high, first, last)
        for path in paths:
            if exact:
                await self._delete_selected(Glob.parse(path), IntentKind.RANGE, deadline, *times)
            else:  # in DELETE, IoTDB 0.12 supports * only as a whole node
                pattern = PathPattern.parse(path, prefix_stars=False)
                await self._delete(pattern, DeleteIntent(IntentKind.RANGE, (pattern,), *times), deadline)

    async def _delete_selected(
        self, glob: Glob, kind: IntentKind, deadline: Deadline, *times: Any, choice: SeriesFilter = NO_FILTER
    ) -> bool:
        """Delete the series, or points, that a glob and `choice` select. Return whether any series matched.

        The schema slot first translates a choice, or a glob that log entries cannot store, into patterns. Aliases match
        when deleting series, but not when deleting points.
        """
        pattern, last = glob.v012_pattern, glob.nodes[-1]
        # An intent adds the real path of an alias only if its pattern has no wildcard.
        by_alias = kind is IntentKind.TIMESERIES and any(map(is_glob_node, glob.nodes))
        is_direct = last in (ANY, ANY_DEPTH) or not (is_glob_node(last) or by_alias)
        if pattern is not None and choice == NO_FILTER and is_direct:
            return await self._delete(pattern, DeleteIntent(kind, (pattern,), *times), deadline)
        effect = _EFFECTS[kind] if choice == NO_FILTER else Effect.OTHER
        self._select(self._node.meta.state.registry.touched(glob), effect, (str(glob),), *times[:2])
        choice = structs.replace(
            choice, aliases=AliasMatching.ALL if kind is IntentKind.TIMESERIES else AliasMatching.NONE
        )
        matched = False
        for database in self._node.meta.state.databases():
            if not glob.touches(split_path(database.path)):
                continue
            for attempts_left in reversed(range(DELETE_ATTEMPTS_MAX)):
                try:
                    async for intent in self._intents(database_ref(database), glob, choice, kind, times, deadline):
                        aliased = [
                            item for item in intent.patterns if not (item.has_wildcard or glob.matches(item.nodes))
                        ]
                        if aliased:
                            self._select([database], effect, globs_of(aliased), *times[:2])
                        matched |= await self.delete_in(database_ref(database), intent, deadline)
                    break
                except CallerError as error:
                    if error.code != Status.METADATA_ERROR or not attempts_left:
                        raise
        return matched

    async def _intents(
        self,
        database: DatabaseRef,
        glob: Glob,
        choice: SeriesFilter,
        kind: IntentKind,
        times: Sequence[Any],
        deadline: Deadline,
    ) -> AsyncIterator[DeleteIntent]:
        """Yield the delete intents that cover the series of a database that the glob and `choice` select."""
        covering = await self.read_schema(database, CoveringPatterns(str(glob), choice), deadline)
        patterns = iter(covering)
        while step := tuple(PathPattern(nodes, below=False) for nodes in islice(patterns, PATTERNS_PER_DELETE)):
            yield structs.replace(DeleteIntent(kind, step, *times), template=choice.template)

    async def devices(self, pattern: str, deadline: Deadline) -> list[tuple[str, bool, str | None]]:
        """Return (path, whether it is aligned, its template) of the devices that match a glob."""
        glob = Glob.parse(pattern)
        databases = [
            database for database in self._node.meta.state.databases() if glob.touches(split_path(database.path))
        ]
        matched = [
            await self.read_schema(database_ref(database), ListDevices(pattern, NO_FILTER), deadline)
            for database in databases
        ]
        return [device for devices in matched for device in devices]

    async def select(
        self, pattern: str, choice: SeriesFilter, deadline: Deadline, limit: int | None = None
    ) -> list[str]:
        """Return the paths of the series that match a glob and `choice`, at most `limit` per database."""
        glob = Glob.parse(pattern)
        databases = [
            database for database in self._node.meta.state.databases() if glob.touches(split_path(database.path))
        ]
        matched = [
            await self._select_in(database_ref(database), [pattern], deadline, limit, choice) for database in databases
        ]
        return [path for (paths,) in matched for path in paths]

    async def delete_chosen(self, pattern: str, choice: SeriesFilter, deadline: Deadline) -> bool:
        """Delete the series that match a glob and `choice`. Return whether there were any."""
        return await self._delete_selected(Glob.parse(pattern), IntentKind.TIMESERIES, deadline, choice=choice)

    async def _select_in(
        self,
        database: DatabaseRef,
        patterns: Sequence[str],
        deadline: Deadline,
        limit: int | None = None,
        choice: SeriesFilter = NO_FILTER,
    ) -> list[list[str]]:
        """Return, for each glob, the paths of the matching series in one database."""
        matches = await self.read_schema(database, FindSeries(tuple(patterns), limit, choice), deadline)
        return [[series.path for series in matching] for matching in matches]

    async def read_schema[T](self, database: DatabaseRef, read: SchemaRead[T], deadline: Deadline) -> T:
        """Run a read at the leader of a database's schema slot."""

        async def send() -> T:
            location = self._catalog.schema_location(database)
            item = (database.id, database.path, location.slot, location.epoch)
            request = ReadSchema.of(location.group, "strong", [item], read)
            (response,) = await self._node.send_to_leader(location.group, READ_SCHEMA, request, deadline)
            cost = len(response.value) / read.decoded_inline_bytes
            return await run_by_cost(self._node.world.workers, cost, read.decode, response.value)

        return await self._catalog.retry_on_move(send, deadline)

    def _select(
        self,
        databases: Iterable[DatabaseRef | DatabaseRecord],
        effect: Effect,
        globs: tuple[str, ...],
        low: int = INT64_MIN,
        high: int = INT64_MAX,
    ) -> None:
        """Tell the statement's record what a delete concerns."""
        if self._undo is not None:
            columns = () if effect.deletes_all else None
            self._undo.select(Selection(database.id, effect, low, high, globs, columns) for database in databases)

    async def _delete(self, pattern: PathPattern, intent: DeleteIntent, deadline: Deadline) -> bool:
        """Execute a delete in all databases that the pattern touches. Return whether any series matched.

        A failure in one database does not stop the others; the error lists all failures.
        """
        databases = [database_ref(database) for database in self._node.meta.state.databases_touched(pattern)]
        self._select(databases, _EFFECTS[intent.intent], globs_of([pattern]), intent.low, intent.high)
        if self._undo is not None:
            await self._undo.cover([database.id for database in databases], deadline)
        outcomes = await asyncio.gather(
            *(self._delete_matching(database, pattern, intent, deadline) for database in databases),
            return_exceptions=True,
        )
        errors: list[CallerError] = []
        for outcome in outcomes:
            if isinstance(outcome, CallerError):
                errors.append(outcome)
            elif isinstance(outcome, BaseException):
                raise outcome
        if errors:
            raise _combine_errors(errors)
        return any(outcomes)

    async def _delete_matching(
        self, database: DatabaseRef, pattern: PathPattern, intent: DeleteIntent, deadline: Deadline
    ) -> bool:
        """Execute a delete in one database, including series matched by alias. Return whether any matched.

        Series that a wildcard pattern matches by alias are deleted first, because it does not match their points.
        """
        if pattern.has_wildcard:
            needs_aliases = intent.intent is IntentKind.TIMESERIES and not pattern.is_wildcard(pattern.nodes[-1])
        else:  # the schema slot resolves this alias, but the undo of an earlier statement knows only real paths
            is_path = not PathPattern(pattern.nodes).has_wildcard  # DELETE takes `s*` for a name, which nothing has
            needs_aliases = self._undo is not None and is_path and len(pattern.nodes) > len(split_path(database.path))
        matched = False
        aliased = await self.read_schema(database, PrefixAliases(pattern.text), deadline) if needs_aliases else []
        paths = iter(aliased)
        while step := tuple(map(PathPattern.exact, islice(paths, PATTERNS_PER_DELETE))):
            self._select([database], _EFFECTS[intent.intent], globs_of(step), intent.low, intent.high)
            if pattern.has_wildcard:
                matched |= await self.delete_in(database, DeleteIntent(IntentKind.TIMESERIES, step), deadline)
        return await self.delete_in(database, intent, deadline) or matched

    async def delete_in(self, database: DatabaseRef, intent: DeleteIntent, deadline: Deadline) -> bool:
        """Execute a delete in one database; return whether any series matched."""
        if self._undo is not None:
            intent = structs.replace(intent, undo=await self._undo.before_change(database.id, deadline))
        try:
            started = await self._catalog.propose_at_schema_slot(database, intent, deadline)
        except CallerError as error:
            if type(error) is CallerError and error.code == Status.TIMESERIES_NOT_EXIST:
                if self._undo is not None:
                    self._undo.note_refusal()
                return False
            raise
        if started.intent:
            await self.wait_until_retired(database, started.intent, deadline)
        return True

    async def wait_until_retired(self, database: DatabaseRef, number: int, deadline: Deadline) -> None:
        """Wait for the leader of the schema slot to report that a delete or a table statement has ended."""

        async def send() -> None:
            location = self._catalog.schema_location(database)
            request = AwaitDelete(location.group, database.id, location.slot, location.epoch, number)
            await self._node.send_to_leader(location.group, AWAIT_DELETE, request, deadline)

        try:
            await self._catalog.retry_on_move(send, deadline)
        except CallerError:  # the delete is in the log, so it completes even though this request failed
            raise CallerError(
                Status.TIME_OUT, f"the delete in {database.path} is still in progress and will complete"
            ) from None


def _match_alignment(spec: SeriesSpec, aligned: Mapping[str, bool], dialect: Dialect) -> SeriesSpec | CallerError:
    device = parent_path(spec.path)
    if aligned.get(device, spec.aligned) is spec.aligned:
        return spec
    if not dialect.exact_alignment:
        return with_alignment(spec, aligned[device])
    word, call = ("not ", "createTimeseries") if spec.aligned else ("", "createAlignedTimeseries")
    text = f"time series under this device is {word}aligned, please use {call} or change device. (Path: {device})"
    return CallerError(Status.ALIGNED_TIMESERIES_ERROR, text)


def _is_database_missing(error: CallerError | None) -> bool:
    return error is not None and error.code == Status.STORAGE_GROUP_NOT_EXIST


def _combine_errors(errors: Sequence[CallerError]) -> CallerError:
    """Combine errors into one: `OutcomeUnknown` if any of them is, and otherwise with the first error's code."""
    if len(errors) == 1:
        return errors[0]
    messages = list(dict.fromkeys(error.message for error in errors))
    text = "; ".join(messages[:ERRORS_SHOWN_MAX])
    if len(messages) > ERRORS_SHOWN_MAX:
        text += f"; and {len(messages) - ERRORS_SHOWN_MAX} more"
    if any(isinstance(error, OutcomeUnknown) for error in errors):
        return OutcomeUnknown(text)
    return CallerError(errors[0].code, text)
