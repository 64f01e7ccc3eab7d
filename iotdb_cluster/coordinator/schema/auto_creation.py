"""Looks up the series that a write names, and creates the missing ones if the user and the configuration allow it.

Devices are handled in equivalence classes: devices with the same columns, existing series and template are checked
through their first member. Only errors, whose messages name the device, are built for each device.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import cache, partial
from itertools import chain, filterfalse
from weakref import WeakValueDictionary

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.device_admission import DeviceAdmission
from iotdb_cluster.coordinator.schema.resolved_series import (
    WRITE_FAILED,
    ColumnList,
    DatabaseRef,
    ResolvedColumns,
    RetrySeparately,
    SchemaLookup,
    WriteOptions,
    alignment_error,
)
from iotdb_cluster.coordinator.schema.set_requests import SetCreation
from iotdb_cluster.coordinator.schema.templates import propagate_template
from iotdb_cluster.data.outcomes import NotReady, Retiring
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.templates import Template
from iotdb_cluster.runtime.turns import TurnBudget, next_turn
from iotdb_cluster.schema import (
    SeriesDeclaration,
    build_series_spec,
    check_measurement,
    check_series_path,
    database_for,
    declaration_of,
    is_plain_device,
    is_plain_measurement,
    split_path,
    template_declarations,
)

BATCH_WEIGHT_MAX = 2_000  # devices plus columns of distinct column lists that are handled without yielding the loop
WIDE_BATCH_SERIES_MAX = 250_000  # up to this many series, a full batch takes further devices with the same columns
UNION_LISTS_MIN, UNION_NAMES_MAX = 16, 128  # rows with missing cells have many column lists of a few names
QUEUED_DEVICES_MIN = 200  # a database's batches with this many devices are resolved one at a time
QUEUED_MS_MAX = 1_000  # longest wait of such a batch for its turn

# The type of a new series by measurement, or None if the write has no value for it, so that it is not created.
type RequestedColumns = Mapping[str, ClientType | None]
type Refusals = dict[str, CallerError]  # by device


class AutoCreation:
    """Resolves the series of writes and creates missing ones. A write changes the schema in no other way."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog, privileges: PrivilegeChecker) -> None:
        self._node = node
        self._catalog = catalog
        self._privileges = privileges
        self._queues: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()  # by database id

    async def authorize_database(self, device: str, names: Iterable[str], user: str | None, deadline: Deadline) -> None:
        """Raise CreationDenied if writing these series would create a database that the user may not create.

        Raises a path error instead if no grant would help, so that the write is not kept pending forever.
        """
        meta, nodes = self._node.meta, split_path(device)
        if user is None or user == meta.state.auth.administrator or not self._privileges.needs_database(device):
            return
        await meta.barrier(deadline)
        if self._privileges.needs_database(device) and self._node.settings.auto_create_schema:
            database_for(nodes, self._node.settings.storage_group_level)
            names = list(names)
            illegal = _name_errors(device, names)
            paths = [f"{device}.{name}" for name in names if name not in illegal]
            if illegal and not paths:
                raise next(iter(illegal.values()))
            self._privileges.require_creation(user, "SET_STORAGE_GROUP", paths)
            self._privileges.require_creation(user, "CREATE_TIMESERIES", paths)

    async def ensure_database(
        self, device: str, names: Iterable[str], user: str | None, deadline: Deadline
    ) -> DatabaseRef:
        """Return the database of a device, creating it if necessary. Raises CallerError for a malformed path."""
        await self.authorize_database(device, names, user, deadline)
        return await self._catalog.ensure_database(device, deadline, hidden=user is None)

    # --- typed writes -------------------------------------------------------------------------------------------------

    async def resolve(
        self, requests: Sequence[tuple[ColumnList, Sequence[str]]], options: WriteOptions, deadline: Deadline
    ) -> list[list[ResolvedColumns | CallerError]]:
        """Check each (columns, distinct devices) against the schema, creating missing databases and series if allowed.

        Returns one result per device. Devices of a request with the same outcome share one `ResolvedColumns`.
        """
        requested, refusals = await self._by_database(requests, options, deadline)

        async def look_up(database: DatabaseRef) -> SchemaLookup | CallerError:
            try:  # the error of one database must not keep rows from the others
                return await self.ensure_series(database, requested[database], options, deadline)
            except CallerError as error:
                return error

        schemas: dict[str, tuple[DatabaseRef, SchemaLookup]] = {}
        for database, lookup in zip(requested, await asyncio.gather(*map(look_up, requested)), strict=True):
            if isinstance(lookup, CallerError):
                refusals |= dict.fromkeys(requested[database], lookup)
            else:
                schemas |= dict.fromkeys(requested[database], (database, lookup))
        results: list[list[ResolvedColumns | CallerError]] = []
        exact: dict[tuple[int, int], ResolvedColumns] = {}
        turn = TurnBudget(BATCH_WEIGHT_MAX)
        for shape, devices in requests:
            resolver = _ShapeResolver(shape, options, exact)
            results.append([])
            for start in range(0, len(devices), BATCH_WEIGHT_MAX):
                batch = devices[start : start + BATCH_WEIGHT_MAX]
                results[-1] += [refusals.get(device) or resolver.resolve(device, *schemas[device]) for device in batch]
                await turn.spend(len(batch) + len(shape.measurements))
        return results

    async def _by_database(
        self, requests: Sequence[tuple[ColumnList, Sequence[str]]], options: WriteOptions, deadline: Deadline
    ) -> tuple[dict[DatabaseRef, dict[str, RequestedColumns]], Refusals]:
        """Merge each device's columns over all requests, grouped by database. Also return the devices that failed."""
        requested: dict[DatabaseRef, dict[str, RequestedColumns]] = {}
        refusals: Refusals = {}
        databases: dict[int, DatabaseRef] = {}  # one reference per database, even if its TTL changes meanwhile
        # the devices of the previous device's database; they start with `prefix`
        members: dict[str, RequestedColumns] = {}
        prefix: str | tuple[()] = ()
        turn = TurnBudget(BATCH_WEIGHT_MAX)
        for shape, devices in requests:
            columns: dict[str, ClientType | None] = {}
            for name, kind in zip(shape.measurements, shape.client_types, strict=True):
                columns.setdefault(name, kind)
            # by the id of earlier columns, which it keeps alive
            unions: dict[int, tuple[RequestedColumns, RequestedColumns]] = {}
            for count, device in enumerate(devices, 1):
                if device in refusals:
                    continue
                if not (device.startswith(prefix) and is_plain_device(device)):
                    try:
                        database = await self.ensure_database(device, shape.measurements, options.user, deadline)
                    except CallerError as error:
                        refusals[device] = error
                        continue
                    members, prefix = (
                        requested.setdefault(databases.setdefault(database.id, database), {}),
                        f"{database.path}.",
                    )
                earlier = members.setdefault(device, columns)
                if earlier is not columns:
                    if id(earlier) not in unions:
                        unions[id(earlier)] = earlier, {**earlier, **columns, **earlier}  # the first type decides
                    members[device] = unions[id(earlier)][1]
                if count % BATCH_WEIGHT_MAX == 0:
                    await next_turn()
            await turn.spend(len(devices) + len(shape.measurements))
        return requested, refusals

    # --- series -------------------------------------------------------------------------------------------------------

    async def ensure_series(
        self, database: DatabaseRef, devices: Mapping[str, RequestedColumns], options: WriteOptions, deadline: Deadline
    ) -> SchemaLookup:
        """Look up or create series of one database. Return their types, and the errors of unwritable ones."""
        parts: list[SchemaLookup] = []
        for batch in _batches(devices):
            if parts:
                await next_turn()
            try:
                async with self._serialize_large_batch(database, len(batch)):
                    parts.append(await self._ensure_batch(database, batch, options, deadline, waits=False))
            except (Retiring, NotReady) as error:
                if options.shared:
                    raise RetrySeparately(error.code, error.message) from None
                parts.append(await self._ensure_batch(database, batch, options, deadline, waits=True))
        return SchemaLookup.combine(parts)

    @asynccontextmanager
    async def _serialize_large_batch(self, database: DatabaseRef, devices: int) -> AsyncIterator[None]:
        """Hold a lock per database, so that schema batches with many devices run one at a time.

        Each step of a batch takes milliseconds. If those of all clients shared every turn of the event loop, a query
        that needs ten turns would wait for ten steps of each client.
        """
        lock, acquired = self._queues.setdefault(database.id, asyncio.Lock()), False
        try:
            if devices >= QUEUED_DEVICES_MIN:
                with suppress(TimeoutError):  # the batch ahead may be waiting for another group
                    async with asyncio.timeout(QUEUED_MS_MAX / 1000):
                        acquired = await lock.acquire()
            yield
        finally:
            if acquired:
                lock.release()

    async def _ensure_batch(
        self,
        database: DatabaseRef,
        devices: Mapping[str, RequestedColumns],
        options: WriteOptions,
        deadline: Deadline,
        waits: bool,
    ) -> SchemaLookup:
        lookup = await self._look_up(database, devices, deadline, waits)
        admission = DeviceAdmission(self._node, database, filterfalse(lookup.aligned.__contains__, devices), options)
        try:
            if admission.refused:
                devices = {device: columns for device, columns in devices.items() if device not in admission.refused}
            lookup = await self._create_missing(database, devices, lookup, options, deadline, waits)
        finally:
            admission.finish(lookup.aligned)
        return replace(lookup, refused=lookup.refused | admission.refused)

    async def _create_missing(
        self,
        database: DatabaseRef,
        devices: Mapping[str, RequestedColumns],
        lookup: SchemaLookup,
        options: WriteOptions,
        deadline: Deadline,
        waits: bool,
    ) -> SchemaLookup:
        refused: Refusals = {}
        if self._node.meta.state.templates.paths and not is_table_path(database.path):
            lookup, refused = await self._apply_templates(database, devices, lookup, options, deadline, waits)
        errors: dict[str, Mapping[str, CallerError]] = {}
        creations: list[SetCreation] = []
        is_plain_name = Memo(is_plain_measurement).__getitem__
        for members in _equivalence_classes(devices, lookup, {}, refused):
            first = members[0]
            columns = devices[first]
            missing = _missing_columns(first, columns, lookup)
            legal = is_plain_device(first) and all(map(is_plain_name, missing))
            for equivalent in [members] if legal else [[device] for device in members]:
                illegal = {} if legal else _name_errors(equivalent[0], missing)
                new = {name: kind for name, kind in missing.items() if name not in illegal} if illegal else missing
                denied = self._refusals(database, equivalent, new, lookup, options)
                refused |= denied
                if illegal and not denied:
                    errors[equivalent[0]] = illegal
                aligned = lookup.aligned.get(first, options.aligned and not options.is_lenient)
                facts = {name: _default_facts(kind, options.dialect, aligned) for name, kind in new.items()}
                if facts and len(denied) < len(equivalent):
                    creations.append((facts, [device for device in equivalent if device not in denied]))
        lookup = replace(lookup, errors=errors, refused=refused)
        if not creations or not (self._node.settings.auto_create_schema or is_table_path(database.path)):
            return lookup
        return lookup.with_created(await self._catalog.ensure(database, creations, deadline, waits=waits))

    def _refusals(
        self,
        database: DatabaseRef,
        members: Sequence[str],
        new: RequestedColumns,
        lookup: SchemaLookup,
        options: WriteOptions,
    ) -> Refusals:
        """Return the errors that reject the whole write to devices with the same columns and schema, by device."""
        aligned = lookup.aligned.get(members[0])
        if alignment_error(members[0], aligned, options) is not None:
            return {device: error for device in members if (error := alignment_error(device, aligned, options))}
        refusals: Refusals = {}
        if self._node.settings.auto_create_schema:
            refusals = self._denials(options.user, "CREATE_TIMESERIES", database, members, list(new))
        if new and options.dialect.strict_writes and not options.is_lenient:
            for device in filter(lookup.series_paths.__contains__, members):
                text = f"Path [{device}] already exist"
                refusals[device] = CallerError(Status.PATH_ALREADY_EXIST, text, detailed_code=WRITE_FAILED)
        return refusals

    def _may_change_all(self, user: str | None, operation: str, database: DatabaseRef) -> bool:
        if user is None or not self._privileges.is_restricted(user):
            return True
        return self._node.meta.state.auth.may_auto_create(user, operation, f"{database.path}.**")

    def _denials(
        self, user: str | None, operation: str, database: DatabaseRef, devices: Sequence[str], names: Sequence[str]
    ) -> Refusals:
        """Return an error for each device on whose measurements `names` the user may not run the operation."""
        if not names or user is None or self._may_change_all(user, operation, database):
            return {}
        allowed = partial(self._node.meta.state.auth.may_auto_create, user, operation)

        def require(device: str) -> None:
            if not allowed(f"{device}.*"):
                self._privileges.require_creation(user, operation, (f"{device}.{name}" for name in names))

        return _collect_errors(require, devices)

    # --- device templates ---------------------------------------------------------------------------------------------

    def _templates(self, devices: Iterable[str]) -> dict[str, Template]:
        """Return the template of each device that has one."""
        templates = self._node.meta.state.templates
        paths = templates.paths
        if not paths:
            return {}

        def nearest(path: str) -> Template | None:
            while path and path not in paths:  # a prefix that ends within quotes matches nothing
                path = path.rpartition(".")[0]
            return templates.get(paths[path]) if path else None

        by_path = Memo(nearest)
        return {
            device: template
            for device in devices
            if (template := by_path[device if device in paths else device.rpartition(".")[0]]) is not None
        }

    async def _look_up(
        self, database: DatabaseRef, devices: Mapping[str, RequestedColumns], deadline: Deadline, waits: bool
    ) -> SchemaLookup:
        """Look up each device's columns and those of its template.

        Many similar lists are replaced by their union, unless the lookup would then wait for deletes of other series.
        """
        lists = dict(zip(map(id, devices.values()), devices.values(), strict=True)).values()
        if (
            not waits
            and len(lists) >= UNION_LISTS_MIN
            and len(union := dict.fromkeys(chain(*lists))) <= UNION_NAMES_MAX
        ):
            devices = dict.fromkeys(devices, union)
        names: dict[str, Iterable[str]] = dict(devices)
        shared: dict[tuple[int, str], Iterable[str]] = {}
        for device, template in self._templates(devices).items():
            key = id(devices[device]), template.name
            if key not in shared:
                shared[key] = dict.fromkeys([*devices[device], *(column.name for column in template.columns)])
            names[device] = shared[key]
        return await self._catalog.look_up(database, names, deadline, waits=waits)

    async def _apply_templates(
        self,
        database: DatabaseRef,
        devices: Mapping[str, RequestedColumns],
        lookup: SchemaLookup,
        options: WriteOptions,
        deadline: Deadline,
        waits: bool,
    ) -> tuple[SchemaLookup, Refusals]:
        """Extend templates and create the devices' missing template series, as far as the user is permitted."""
        templates = self._templates(devices)
        refused: Refusals = {}
        added: dict[str, dict[str, ClientType]] = {}
        for members in _equivalence_classes({device: devices[device] for device in templates}, lookup, templates, {}):
            first, template = members[0], templates[members[0]]
            names = [column.name for column in template.columns]
            new = self._new_template_columns(first, devices[first], names, lookup, options)
            denied = self._denials(options.user, "EXTEND_TEMPLATE", database, members, list(new))
            if names and lookup.types.get(first, {}).keys().isdisjoint(names):
                denied |= self._denials(options.user, "CREATE_TIMESERIES", database, members, names)
                if not (is_plain_device(first) and is_plain_measurement(names[0])):
                    denied |= _collect_errors(partial(_check_series, name=names[0]), members)
            refused |= denied
            if new and len(denied) < len(members):
                earlier = added.get(template.name, {})
                added[template.name] = {**earlier, **new, **earlier}  # the first value decides
        for name, columns in added.items():
            await self._extend_template(name, columns, options.dialect, deadline)
        if added:
            templates = self._templates(devices)
        creations: list[SetCreation] = []
        for members in _equivalence_classes(dict.fromkeys(templates, _NO_COLUMNS), lookup, templates, refused):
            template, existing = templates[members[0]], lookup.types.get(members[0], {})
            lacking = [column for column in template.columns if column.name not in existing]
            illegal = _name_errors(members[0], [column.name for column in lacking])
            lacking = [column for column in lacking if column.name not in illegal]
            if lacking:
                creations.append((template_declarations(template.name, template.aligned, lacking), members))
        if not creations:
            return lookup, refused
        return lookup.with_created(await self._catalog.ensure(database, creations, deadline, waits=waits)), refused

    def _new_template_columns(
        self, device: str, columns: RequestedColumns, names: Iterable[str], lookup: SchemaLookup, options: WriteOptions
    ) -> dict[str, ClientType]:
        """Return the measurements that the write adds to the device's template. Clients before 1.0 add none."""
        if not options.dialect.extends_templates or not self._node.settings.auto_create_schema:
            return {}
        if (existing := set(names)).issuperset(columns):
            return {}
        missing = {
            name: kind for name, kind in _missing_columns(device, columns, lookup).items() if name not in existing
        }
        illegal = _name_errors(device, missing)
        return {name: kind for name, kind in missing.items() if name not in illegal}

    async def _extend_template(
        self, template: str, added: Mapping[str, ClientType], dialect: Dialect, deadline: Deadline
    ) -> None:
        meta, compressor = self._node.meta, dialect.default_compressor.name
        for name, kind in added.items():
            column = name, kind.name, dialect.default_encoding(kind).name, compressor
            try:
                await meta.propose(commands.ExtendTemplate(template, [column]), deadline)
            except CallerError:
                await meta.barrier(deadline)
                if all(existing.name != name for existing in meta.state.templates.get(template).columns):
                    raise  # unless another client has added the same column
        await meta.settle(deadline)
        await propagate_template(self._node, SchemaChanges(self._node, self._catalog), template, deadline)


_NO_COLUMNS: RequestedColumns = {}


class _ShapeResolver:
    """Checks one column list against the schemas of devices, once per distinct schema unless the check fails."""

    def __init__(self, shape: ColumnList, options: WriteOptions, exact: dict[tuple[int, int], ResolvedColumns]) -> None:
        """Create a resolver. `exact` caches `SchemaLookup.exact` by schema, for all column lists of a write."""
        self._exact = exact
        self._shape = shape
        self._options = options
        self._by_schema: dict[tuple[int, int], ResolvedColumns] = {}
        self._distinct: dict[object, ResolvedColumns] = {}

    def resolve(self, device: str, database: DatabaseRef, lookup: SchemaLookup) -> ResolvedColumns:
        key = database.id, id(lookup.types.get(device))
        resolved = self._by_schema.get(key)
        if resolved is not None and device not in lookup.refused:
            return resolved
        exact = self._exact.get(key) or self._exact.setdefault(key, lookup.exact(database, device))
        resolved = lookup.resolve(exact, device, self._shape, self._options)
        error = resolved.error
        if error is not None:
            error_key = replace(resolved, error=None), type(error), error.code, error.message, error.detailed_code
            return self._distinct.setdefault(error_key, resolved)
        self._by_schema[key] = resolved if resolved is exact else self._distinct.setdefault(resolved, resolved)
        return self._by_schema[key]


def _batches(devices: Mapping[str, RequestedColumns]) -> Iterator[dict[str, RequestedColumns]]:
    """Split the devices into batches of bounded work, in which equal columns are one object."""
    batch: dict[str, RequestedColumns] = {}
    by_id: dict[int, RequestedColumns] = {}
    by_content: dict[tuple[object, ...], RequestedColumns] = {}
    weight = 0
    previous = None
    for device, columns in devices.items():
        if weight >= BATCH_WEIGHT_MAX and (columns is not previous or len(batch) * weight >= WIDE_BATCH_SERIES_MAX):
            yield batch
            batch, by_id, by_content, weight = {}, {}, {}, 0
        shared = by_id.get(id(columns))
        if shared is None:
            shared = by_id[id(columns)] = by_content.setdefault((*columns, *columns.values()), columns)
            weight += len(columns) if shared is columns else 0
        batch[device] = shared
        weight += 1
        previous = columns
    yield batch


def _equivalence_classes(
    devices: Mapping[str, RequestedColumns], lookup: SchemaLookup, templates: Mapping[str, Template], excluded: Refusals
) -> Iterable[list[str]]:
    """Group the devices that every check treats alike. A device with an unusual path is a class of its own."""
    classes: dict[object, list[str]] = {}
    traits = devices.values(), map(lookup.types.get, devices), map(templates.get, devices)
    for device, key in zip(devices, zip(*[map(id, trait) for trait in traits], strict=True), strict=True):
        if device not in excluded:
            classes.setdefault(key if is_plain_device(device) else device, []).append(device)
    return classes.values()


def _collect_errors(check: Callable[[str], None], keys: Iterable[str]) -> dict[str, CallerError]:
    """Run `check` on each key, and return the errors that it raises by key."""
    errors = {}
    for key in keys:
        try:
            check(key)
        except CallerError as error:
            errors[key] = error
    return errors


def _missing_columns(device: str, columns: RequestedColumns, lookup: SchemaLookup) -> dict[str, ClientType]:
    existing = lookup.types.get(device, {})
    return {name: kind for name, kind in columns.items() if kind is not None and name not in existing}


def _check_series(device: str, name: str) -> None:
    check_measurement(name)
    check_series_path(f"{device}.{name}")


def _name_errors(device: str, names: Iterable[str]) -> dict[str, CallerError]:
    """Return an error for each measurement whose name, or path below this device, is invalid."""
    if is_plain_device(device):
        names = [name for name in names if not is_plain_measurement(name)]
    errors = _collect_errors(partial(_check_series, device), names)
    return {name: CallerError(error.code, error.message, detailed_code=WRITE_FAILED) for name, error in errors.items()}


@cache
def _default_facts(kind: ClientType, dialect: Dialect, aligned: bool) -> SeriesDeclaration:
    return declaration_of(
        build_series_spec("", kind, dialect.default_encoding(kind), dialect.default_compressor, aligned=aligned)
    )
