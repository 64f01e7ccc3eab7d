"""Creates deleted series again, with their types, aliases, tags and attributes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.schema.changes import PATTERNS_PER_DELETE
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, SchemaLookup
from iotdb_cluster.coordinator.schema.series_creation import create_declared
from iotdb_cluster.coordinator.schema.set_requests import SERIES_PER_ENTRY
from iotdb_cluster.coordinator.tables.attributes import ENTRY_BYTES, AttributeValues, attribute_pieces
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.data.entries import AlterSeries
from iotdb_cluster.data.statement_steps import AttributeChanges, StatementStep
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.query.metadata.schema_reads import FindSeries
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.schema import Series, SeriesChange, SeriesDeclaration, SeriesSpec
from iotdb_cluster.schema.series import HIDDEN_TEMPLATE
from iotdb_cluster.schema.series_declaration import DeclaredSeries
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.layout import ROW_MARKER


def _batches[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch


def _spec(series: DeclaredSeries, device: str, name: str) -> SeriesSpec:
    declaration = series.measurements[name].with_labels(series.labels.get(device, {}).get(name))
    return declaration.to_series(f"{device}.{name}")


def attribute_values(series: DeclaredSeries) -> AttributeValues:
    """Return the attributes of some devices of a table."""
    values: AttributeValues = {}
    for device, labels in series.labels.items():
        for key, value in labels.get(ROW_MARKER, ((), ()))[1]:
            values.setdefault(key, {})[device] = value
    return values


@dataclass(frozen=True, slots=True)
class SeriesRestorer:
    """Restores series in one database. Each call can be repeated, and what was set since stays.

    `replace_series` gives series that were created again with another type their earlier declarations.
    """

    _progress: Progress
    _database: DatabaseRef
    _replace_series: Callable[[DatabaseRef, Sequence[SeriesSpec]], Awaitable[None]]
    _statement: UndoableStatement | None = None  # whose undo reverts the changes of attributes

    async def restore(self, series: DeclaredSeries) -> None:
        if is_table_path(self._database.path):
            await self._ensure(series)
            await self._change_attributes(_additions(attribute_values(series)))
            return
        series = self._without_unset_templates(series)
        existing = await self._create_labelled(series)
        for specs in _batches(await self._retyped(series, await self._ensure(series)), PATTERNS_PER_DELETE):
            # An alias that has been taken would fail the creation.
            await self._replace_series(self._database, [replace(spec, alias=None) for spec in specs])
        for specs in _batches(existing, PATTERNS_PER_DELETE):
            await self._add_labels(specs)

    async def revert_attributes(self, step: AttributeChanges) -> None:
        """Give attributes the values that they had before a step of a statement, unless they were written again."""
        reverts = step.undo if self._progress.services.node.meta.state.features.exact_undo else 0
        devices = {
            device: {key: (new, old) for key, (old, new) in changes.items()} for device, changes in step.devices.items()
        }
        await self._change_attributes([AttributeChanges(step.measurement, devices, reverts=reverts)])

    async def _change_attributes(self, steps: Iterable[AttributeChanges]) -> None:
        progress = self._progress
        if not (listed := await progress.services.node.world.workers.run(list[StatementStep], steps)):
            return

        async def plan() -> AsyncIterator[Iterable[StatementStep]]:
            yield listed

        await progress.patiently(lambda _: progress.services.queue.execute(self._database, plan, undo=self._statement))

    def _without_unset_templates(self, series: DeclaredSeries) -> DeclaredSeries:
        templates = self._progress.services.node.meta.state.templates.paths.values()

        def detach(item: SeriesDeclaration) -> SeriesDeclaration:
            if item.template is None or item.template in templates:
                return item
            return item._replace(properties=tuple(pair for pair in item.properties if pair[0] != HIDDEN_TEMPLATE))

        return series._replace(measurements={name: detach(item) for name, item in series.measurements.items()})

    async def _create_labelled(self, series: DeclaredSeries) -> list[SeriesSpec]:
        """Create the series that have an alias, tags or attributes. Return those for which that has failed."""
        aliased = [name for name, item in series.measurements.items() if item.alias is not None]
        specs = (
            _spec(series, device, name)
            for device in (series.devices if aliased else series.labels)
            for name in dict.fromkeys([*aliased, *series.labels.get(device, ())])
        )
        catalog, failed = self._progress.services.catalog, list[SeriesSpec]()
        for batch in _batches(specs, SERIES_PER_ENTRY):
            errors = await self._progress.patiently(partial(create_declared, catalog, self._database, batch))
            failed += [spec for spec, error in zip(batch, errors, strict=True) if error is not None]
        return failed

    async def _ensure(self, series: DeclaredSeries) -> SchemaLookup:
        declarations = {name: item._replace(alias=None) for name, item in series.measurements.items()}
        ensure = partial(self._progress.services.catalog.ensure, self._database, [(declarations, series.devices)])
        return await self._progress.patiently(ensure)

    async def _retyped(self, series: DeclaredSeries, lookup: SchemaLookup) -> list[SeriesSpec]:
        """Return the series that have another type now, and report those that could not be created."""
        names_by_schema: dict[int, list[str]] = {}
        specs = []
        async for device in paced(series.devices):
            if (names := names_by_schema.get(schema := id(lookup.types.get(device)))) is None:
                names = names_by_schema[schema] = []
                for name, item in series.measurements.items():
                    if name in lookup.aliases.get(device, ()) or (kind := lookup.client_type(device, name)) is None:
                        path = display_path(f"{device}.{name}")
                        sentence = f"Series such as {path} cannot be created, because their names have been taken."
                        self._progress.problems.add(sentence, ("taken", self._database.id))
                    elif kind is not item.client_type:
                        names.append(name)
            specs += [_spec(series, device, name) for name in names]
        return specs

    async def _add_labels(self, specs: Sequence[SeriesSpec]) -> None:
        read = FindSeries(tuple(spec.path for spec in specs), limit=1)
        matches = await self._progress.patiently(
            partial(self._progress.services.changes.read_schema, self._database, read)
        )
        pairs = zip(specs, matches, strict=True)
        await gather_all(
            self._complete(spec, found[0]) for spec, found in pairs if found and found[0].path == spec.path
        )

    async def _complete(self, spec: SeriesSpec, current: Series) -> None:
        """Give a series that a write has created again the alias, tags and attributes that it lacks."""
        taken = {*current.tags, *current.attributes}
        tags, attributes = ({k: v for k, v in old.items() if k not in taken} for old in (spec.tags, spec.attributes))
        changes = [SeriesChange.upsert(None, tags, attributes)] if tags or attributes else []
        changes += [SeriesChange.upsert(spec.alias)] if spec.alias is not None and current.alias is None else []
        for change in changes:
            try:
                await self._progress.patiently(partial(self._alter, AlterSeries(spec.path, change)))
            except CallerError as error:
                if not outcome_of(error).is_final:
                    raise
                sentence = f"An alias or tag of {display_path(spec.path)} is not back: {error.message.rstrip('.')}."
                self._progress.problems.add(sentence, ("labels", self._database.id))

    async def _alter(self, entry: AlterSeries, deadline: Deadline) -> None:
        await self._progress.services.catalog.propose_at_schema_slot(self._database, entry, deadline)


def _additions(values: AttributeValues) -> Iterator[AttributeChanges]:
    """Yield the steps that set these attributes where they have no value."""
    for piece in filter(None, attribute_pieces(values, ENTRY_BYTES)):
        step = AttributeChanges(ROW_MARKER, {})
        for key, by_device in piece.items():
            for device, value in by_device.items():
                step.devices.setdefault(device, {})[key] = (None, value)
        yield step
