"""Writes old points to a live table or database, without changing a value that was written since."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.cluster.transport.undo_messages import REVERT_CELLS
from iotdb_cluster.common.blocks import Tablet, device_numbers, shape_of
from iotdb_cluster.common.columns import Column, factorize, positions_by_key
from iotdb_cluster.common.errors import StaleSchema
from iotdb_cluster.common.limits import ENTRY_POINTS_BYTES_MAX
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.common.widened_series import newest_values
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, SchemaLookup
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.correction_entries import REVERSION
from iotdb_cluster.data.entries import ANY_EPOCH, EntryHeader, encode_row_change
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.splitting import as_tablet, take_columns, take_rows
from iotdb_cluster.data.undo_entries import CopyKey
from iotdb_cluster.meta.undo_tables import spare_name
from iotdb_cluster.schema import SeriesSpec, declaration_of
from iotdb_cluster.schema.client_declarations import with_alignment
from iotdb_cluster.schema.lossless_conversion import split_convertible
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.layout import ROW_MARKER, field_id, field_series
from iotdb_cluster.tables.writes.table_mapping import row_markers

logger = logging.getLogger(__name__)


class RevertedShard(NamedTuple):
    """A shard as its database's directory lists it, with the copy of one step there."""

    copy: CopyKey
    key: int
    slot: int
    generation: int


class _FittedPoints(NamedTuple):
    """Points of devices with equal series: in the types of those, in other types, and one path without a series."""

    fitting: list[Tablet]
    misfits: list[Tablet]
    missing_path: str


def _single_series(rows: Tablet, name: str, values: Column) -> list[Tablet]:
    """Return a tablet with the values of one series, unless there are none."""
    tablet = Tablet(rows.devices, shape_of((name,), (values.type,)), rows.times, [values])
    return [as_tablet(take_rows(tablet, np.flatnonzero(values.mask())))] if values.value_count else []


def _fit_to_series(tablet: Tablet, lookup: SchemaLookup) -> Iterator[_FittedPoints]:
    names, numbers = device_numbers(tablet)
    schemas, schema_of_device = factorize(list(map(id, map(lookup.types.get, names))))
    for _, positions in positions_by_key(schema_of_device[numbers]):
        rows = tablet if len(schemas) == 1 else as_tablet(take_rows(tablet, positions))
        device = names[numbers[positions[0]]]
        unchanged, fitting, misfits, missing_path = list[int](), list[Tablet](), list[Tablet](), ""
        for index, (name, column) in enumerate(zip(rows.shape.measurements, rows.columns, strict=True)):
            kind = None if name in lookup.aliases.get(device, ()) else lookup.client_type(device, name)
            if not column.value_count:
                continue
            if kind is None:
                missing_path = f"{_single_series(rows, name, column)[0].devices.names[0]}.{name}"
            elif kind.stored_type is column.type:
                unchanged.append(index)
            else:
                converted, others = split_convertible(column, kind.stored_type)
                fitting += _single_series(rows, name, converted)
                misfits += _single_series(rows, name, others)
        yield _FittedPoints([*([take_columns(rows, unchanged)] if unchanged else []), *fitting], misfits, missing_path)


@dataclass(frozen=True, slots=True)
class RowRestorer:
    """Restores points in one database. Each call can be repeated.

    `_undo` is that of `WriteOptions`: by default, the points count as later writes for the undo of other statements.
    """

    _progress: Progress
    _database: DatabaseRef
    _undo: int = 0

    async def fill(self, tablet: Tablet) -> None:
        """Store points in the cells that have no value."""
        if not is_table_path(self._database.path):
            await self._fill_series(tablet)
        elif columns := self._existing_columns(tablet):
            await self.write(_with_row_markers(take_columns(tablet, columns)))

    async def write(self, tablet: Tablet, *, overwrites: bool = False, confirms: bool = False) -> None:
        """Store points whose series are known to have their types."""
        restore = partial(
            self._progress.services.writer.restore, tablet, overwrites=overwrites, confirms=confirms, undo=self._undo
        )
        await self._progress.patiently(restore)

    def _existing_columns(self, tablet: Tablet) -> list[int]:
        """Return the positions of the columns that the table still has, or that an undo could bring back."""
        services = self._progress.services
        if (table := services.table_at(self._database.path)) is None:  # the write then fails
            return list(range(len(tablet.shape)))
        ids = {None, *services.restorable_columns(table)}
        columns = [index for index, name in enumerate(tablet.shape.measurements) if field_id(name) in ids]
        if len(columns) < len(tablet.shape):
            self._progress.notes.add(f"Columns that have since been dropped from {table.full_name} were left out.")
        return columns

    async def _fill_series(self, tablet: Tablet) -> None:
        progress, database = self._progress, self._database
        devices = dict.fromkeys(tablet.devices.names, tuple(dict.fromkeys(tablet.shape.measurements)))
        lookup = await progress.patiently(partial(progress.services.catalog.look_up, database, devices))
        for points in await progress.services.node.world.workers.run(lambda: list(_fit_to_series(tablet, lookup))):
            for fitting in points.fitting:
                await self.write(fitting)
            for misfit in points.misfits:
                await self._fill_spare_series(misfit, lookup)
            if points.missing_path:
                sentence = f"Series such as {display_path(points.missing_path)} no longer exist: undo their deletion."
                progress.problems.add(sentence, ("missing series", database.id))

    async def _fill_spare_series(self, misfit: Tablet, lookup: SchemaLookup) -> None:
        progress, (name,), (kind,) = self._progress, misfit.shape.measurements, misfit.shape.types
        spare, devices = spare_name(name, progress.spare_suffix), device_numbers(misfit)[0]
        spec = with_alignment(SeriesSpec.default("", kind), lookup.aligned.get(devices[0], False))
        await progress.patiently(
            partial(progress.services.catalog.ensure, self._database, [({spare: declaration_of(spec)}, devices)])
        )
        await self._fill_series(Tablet(misfit.devices, shape_of((spare,), (kind,)), misfit.times, misfit.columns))
        path = display_path(f"{devices[0]}.{spare}")
        progress.notes.add(f"Values that do not fit the type of their series are in series such as {path}.", spare)

    async def revert(self, shard: RevertedShard, written: Tablet, earlier: Tablet) -> None:
        """Give the cells of one shard their `earlier` values, unless they were written or deleted since."""
        if columns := self._existing_columns(written):
            written, earlier = take_columns(written, columns), take_columns(earlier, columns)
            for blocks in [(written, earlier), *self._in_wider_series(written, earlier)]:
                await self._revert_in_entries(shard, *blocks)

    def _in_wider_series(self, written: Tablet, earlier: Tablet) -> Iterator[tuple[Tablet, Tablet]]:
        """Yield the same change for each series that a field has got since, to which another undo may have written."""
        services = self._progress.services
        if (table := services.table_at(self._database.path)) is None:
            return
        fields = services.restorable_columns(table)
        for name, *columns in zip(written.shape.measurements, written.columns, earlier.columns, strict=True):
            field = None if (column_id := field_id(name)) is None else fields[column_id]
            for wider, kind in reversed(field_series(field).items()) if field is not None else ():
                if len(wider) > len(name):
                    shape = shape_of((wider, ROW_MARKER), (kind.stored_type, DataType.BOOLEAN))
                    new, old = (
                        Tablet(written.devices, shape, written.times, [values, row_markers(len(written))])
                        for values in (newest_values([column.dense()], kind.stored_type) for column in columns)
                    )
                    yield new, old

    async def _revert_in_entries(self, shard: RevertedShard, written: Tablet, earlier: Tablet) -> None:
        if len(written) > 1 and encoded_bytes(written) + encoded_bytes(earlier) > ENTRY_POINTS_BYTES_MAX:
            for half in (slice(len(written) // 2), slice(len(written) // 2, None)):
                await self._revert_in_entries(shard, *(as_tablet(take_rows(rows, half)) for rows in (written, earlier)))
        else:
            await self._progress.patiently(partial(self._propose_reversion, shard, (written, earlier)))

    async def _propose_reversion(self, shard: RevertedShard, blocks: tuple[Tablet, Tablet], deadline: Deadline) -> None:
        services = self._progress.services
        slot, epoch, group = services.catalog.location_of(shard.slot)

        def payload(request: RequestId) -> bytes:
            header = EntryHeader(request, self._database.id, slot, epoch, ANY_EPOCH, shard.key, shard.generation)
            step = REVERSION._replace(number=shard.copy.number, step=shard.copy.step, undo=shard.copy.undo)
            return encode_row_change(header, step, list(blocks))

        entry = ProposedEntry(payload, method=REVERT_CELLS)
        try:
            await services.node.proposals.propose_once(lambda: group, entry, deadline)
        except StaleSchema:
            logger.debug("shard %d was retired during an undo, so it had no rows", shard.key)
        except NotReady as refusal:
            if not refusal.shard_closed:  # a closed shard has no rows
                raise


def _with_row_markers(tablet: Tablet) -> Tablet:
    """Mark each row as existing. The values of a row can be in several tablets, which readers may see one by one."""
    others = [index for index, name in enumerate(tablet.shape.measurements) if name != ROW_MARKER]
    names = (*(tablet.shape.measurements[index] for index in others), ROW_MARKER)
    types = (*(tablet.shape.types[index] for index in others), DataType.BOOLEAN)
    columns = [*(tablet.columns[index] for index in others), row_markers(len(tablet))]
    return Tablet(tablet.devices, shape_of(names, types), tablet.times, columns)
