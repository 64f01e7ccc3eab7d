"""Keeps devices whose rows get the same tags from overwriting each other, whichever nodes they publish to."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.tables.errors import TimeCollision
from iotdb_cluster.tables.mqtt.overlaps import stored_device_error
from iotdb_cluster.tables.mqtt.rows import MessageRow, MessageRows, PackedRows, TimedRows, pack_names, pack_rows

_RowErrors = dict[int, CallerError]  # by the identities of the rows


class GuardedRows(NamedTuple):
    """The rows without an error. Corrections are not stored yet, so all these rows must then be written in order."""

    timed: TimedRows
    has_corrections: bool


@dataclass(eq=False, repr=False)
class GuardedWrite:
    """One write of rows whose tags may not identify their devices. The shards' leaders let it change no value."""

    _node: NodeContext
    _writes: WriteService
    _sender: str
    _deadline: Deadline

    async def run(self, converted: MessageRows, timed: TimedRows, *, is_compared: bool) -> GuardedRows:
        """Write the rows that change no stored value, and record those that fail or belong to another device."""
        workers = self._node.world.workers
        cost = len(timed.rows) / INLINE_ITEMS_MAX
        errors = await self._write(await run_by_cost(workers, cost, pack_rows, timed, is_compared))
        if not errors:
            return GuardedRows(timed, has_corrections=False)

        # A row is a correction if its names alone would change nothing.
        name_errors = await self._write(await run_by_cost(workers, cost, _pack_names_of_changes, timed, errors))
        return await run_by_cost(workers, cost, _sort_out, converted, timed, errors, name_errors)

    async def _write(self, packed: PackedRows) -> _RowErrors:
        if not packed.blocks:
            return {}
        failures = await self._writes.write_table_rows(
            packed.blocks, self._deadline, compared=True, keeps_values=True, sender=self._sender
        )
        return {id(row): failure.error for failure in failures for row in packed.selected(failure.origin, failure.rows)}


def _has_unstored_name(row: MessageRow) -> bool:
    """Return whether a row may differ from the stored one in a name that no field has."""
    return row.may_share_tags() and not set(row.names()).issubset(row.layout.field_positions)


def _pack_names_of_changes(timed: TimedRows, errors: _RowErrors) -> PackedRows:
    changing = [item for item in timed.rows if isinstance(errors.get(id(item[0])), TimeCollision)]
    return pack_names([item for item in changing if not _has_unstored_name(item[0])])


def _sort_out(converted: MessageRows, timed: TimedRows, errors: _RowErrors, name_errors: _RowErrors) -> GuardedRows:
    remaining = []
    has_corrections = False
    for item in timed.rows:
        row = item[0]
        error = errors.get(id(row))
        if isinstance(error, TimeCollision):
            error = name_errors.get(id(row))
            if isinstance(error, TimeCollision) or _has_unstored_name(row):
                converted.failed.add((row.message, row.record))
                converted.collide(row, stored_device_error(row))
                continue
            has_corrections |= error is None
        if error is None:
            remaining.append(item)
        else:
            converted.fail(row, error)
    return GuardedRows(timed._replace(rows=remaining), has_corrections)
