"""Applies the entries of corrections, in the schema slot and in the shards; see docs/design/corrections.md.

A function that raises CallerError has changed nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from iotdb_cluster.common.blocks import Block, device_numbers
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN, UNFINISHED_CORRECTIONS_MAX
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.widened_series import earlier_series
from iotdb_cluster.data.correction_entries import (
    BeginCorrection,
    Correction,
    CorrectionStart,
    PartialCorrection,
    RestoreCorrection,
    StageRows,
    StepWritten,
)
from iotdb_cluster.data.entries import EntryHeader
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.splitting import as_tablet
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.data.statements import own_statement, rollback_error
from iotdb_cluster.data.undo_entries import StepKind, UndoableStep
from iotdb_cluster.storage import RowKeys, ShardId, Store

_RESTORED = (
    "the table was restored with only a part of this statement's changes, so repeating it would change some rows "
    "twice: limit it to the remaining rows, and then run ALTER TABLE ... FORGET CORRECTIONS"
)


def begin_correction(state: DatabaseState, header: EntryHeader, body: BeginCorrection) -> CorrectionStart:
    """Record a correction. From now on, range deletes wait for it."""
    if own_statement(state, header, body.number) is not next(iter(state.statements.values())):
        raise rollback_error()
    if (correction := state.corrections.get(body.number)) is None:
        correction = Correction(body.number, header.slot_epoch, body.source)
        for unfinished in list(state.corrections.values()):
            if unfinished.source.key == body.source.key:
                if unfinished.is_restored:
                    raise CallerError(Status.EXECUTE_STATEMENT_ERROR, _RESTORED)
                correction.source = unfinished.source
                correction.remaining_from = unfinished.remaining_from
                del state.corrections[unfinished.number]
        state.corrections[body.number] = correction
    low = INT64_MIN if correction.remaining_from is None else correction.remaining_from
    return CorrectionStart(correction.source, low, tuple(state.intents))


def check_staging(state: DatabaseState, body: StageRows) -> None:
    """Raise NotReady while committed steps are left, so that a correction holds only one part at a time."""
    if (correction := state.corrections.get(body.number)) is not None and correction.steps:
        raise NotReady("the previous rows of the statement are still being written")


def stage_rows(state: DatabaseState, header: EntryHeader, body: StageRows) -> None:
    statement, correction = own_statement(state, header, body.number), state.corrections.get(body.number)
    if correction is None:
        raise rollback_error()
    check_staging(state, body)
    if body.remaining_from is not None and len(state.corrections) > UNFINISHED_CORRECTIONS_MAX:
        text = f"the table has {UNFINISHED_CORRECTIONS_MAX} unfinished corrections: iotdb doctor lists them"
        raise CallerError(Status.EXECUTE_STATEMENT_ERROR, text)
    statement.renewals += 1
    correction.staged += body.steps
    if body.commit:
        correction.steps, correction.staged = correction.staged, []
        correction.remaining_from = body.remaining_from
        correction.undo = body.undo
        if body.remaining_from is None:
            state.commit_receipt(body.number)
            state.end_statement(body.number)


def finish_step(state: DatabaseState, body: StepWritten) -> None:
    correction = state.corrections.get(body.number)
    if correction is not None and correction.steps and correction.written == body.step:
        if correction.undo:
            kind = StepKind.DELETE_ROWS if correction.source.deletes else StepKind.CHANGE_CELLS
            state.ledger.add(correction.undo, UndoableStep(kind, body.number, body.step, body.shard_keys or ()))
        del correction.steps[0]
        correction.written += 1
        if state.statements[body.number].is_committed:
            state.end_statement(body.number)


def forget_corrections(state: DatabaseState) -> None:
    state.corrections = {number: item for number, item in state.corrections.items() if number in state.statements}


def restore_correction(state: DatabaseState, header: EntryHeader, body: RestoreCorrection) -> None:
    """Record a half-done correction of a backup, unless an earlier attempt of the restore has done so."""
    if all(correction.source.key != body.source.key for correction in state.corrections.values()):
        state.last_intent += 1
        state.corrections[state.last_intent] = Correction(
            state.last_intent, header.slot_epoch, body.source, body.remaining_from, is_restored=True
        )


def partial_corrections(database_id: int, state: DatabaseState) -> Iterator[PartialCorrection]:
    """Yield the corrections of a table that have changed some of their rows, but not all."""
    for item in state.corrections.values():
        if item.number not in state.statements:
            yield PartialCorrection(database_id, item.source, item.remaining_from, is_restored=item.is_restored)
        elif item.steps or item.is_partial:
            yield PartialCorrection(database_id, item.source, None, is_running=True)


def change_rows(store: Store, header: EntryHeader, index: int, blocks: Sequence[Block], *, deletes: bool) -> None:
    """Delete the rows of these blocks from the header's shard, or write their values and delete their null cells."""
    target = ShardId(header.database_id, header.shard_key), header.slot_epoch, index
    for tablet in map(as_tablet, blocks):
        if deletes:
            store.delete_rows(*target, None, RowKeys.of(*device_numbers(tablet), tablet.times))
            continue
        for measurement, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
            if column.valid is not None and len(nulls := np.flatnonzero(~column.valid)):
                names, numbers = device_numbers(tablet)
                rows = RowKeys.of(names, numbers[nulls], tablet.times[nulls])
                earlier = earlier_series(measurement) if is_table_path(names[0]) else ()
                for series in (measurement, *earlier):  # or an older value would reappear
                    store.delete_rows(*target, series, rows)
    if not deletes:
        store.write(*target, blocks)
