"""Applies the entries of a table's statement queue; see docs/design/tables.md.

A function that raises CallerError has changed nothing.
"""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import OPEN_STATEMENTS_MAX
from iotdb_cluster.data.change_tracking import ChangeTrackers
from iotdb_cluster.data.changes import (
    AttributesSet,
)
from iotdb_cluster.data.entries import AbortStatement, EntryHeader, RunStep, StageSteps
from iotdb_cluster.data.schema_slot import add_intent
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.data.statement_steps import AttributeChanges, OpenStatement, StatementStep, decode_step
from iotdb_cluster.data.undo_entries import StepKind, UndoableStep


def rollback_error() -> CallerError:
    text = "the statement was rolled back because its node lost contact with the table's data group: try again"
    return CallerError(Status.STORAGE_GROUP_NOT_READY, text)


def begin_statement(state: DatabaseState, header: EntryHeader, is_duplicate: bool) -> list[int]:
    """Queue a statement, and return the numbers of the queued statements up to and including it."""
    if not is_duplicate:
        if len(state.statements) >= OPEN_STATEMENTS_MAX:
            text = f"{OPEN_STATEMENTS_MAX} statements are waiting to change the table: try again later"
            raise CallerError(Status.WRITE_PROCESS_REJECT, text)
        state.last_intent += 1
        state.statements[state.last_intent] = OpenStatement(state.last_intent, header.request[:3])
    for statement in state.statements.values():
        if statement.request == header.request[:3]:
            return [number for number in state.statements if number <= statement.number]
    raise rollback_error()


def own_statement(state: DatabaseState, header: EntryHeader, number: int) -> OpenStatement:
    """Return the uncommitted statement that an entry's sender began. Raises CallerError if it has ended."""
    statement = state.statements.get(number)
    # After an accepted loss of data, another node's statement can have the same number.
    if statement is None or statement.is_committed or statement.request[:2] != header.request[:2]:
        raise rollback_error()
    return statement


def stage_steps(
    state: DatabaseState, header: EntryHeader, body: StageSteps, index: int, trackers: ChangeTrackers
) -> None:
    """Append steps to an uncommitted statement, renew its lease, and commit it if requested."""
    statement = own_statement(state, header, body.number)
    try:
        steps = list(map(decode_step, body.steps))
    except CorruptData as error:
        raise CallerError(Status.EXECUTE_STATEMENT_ERROR, str(error)) from None
    statement.renewals += 1
    statement.steps += body.steps
    statement.is_committed = body.commit
    if body.commit:
        state.commit_receipt(body.number)
    if body.commit and len(steps) == len(statement.steps) == 1 and isinstance(steps[0], AttributeChanges):
        run_step(state, header, RunStep(body.number, 1), index, trackers)  # saves a round of replication


def abort_statement(state: DatabaseState, body: AbortStatement) -> None:
    statement = state.statements.get(body.number)
    if statement is not None and not statement.is_committed:
        state.end_statement(body.number)


def run_step(state: DatabaseState, header: EntryHeader, body: RunStep, index: int, trackers: ChangeTrackers) -> None:
    """Run the next step of a committed statement, and dequeue the statement once it is finished."""
    statement = state.statements.get(body.number)
    if statement is None or not statement.is_committed or len(statement.steps) != body.remaining:
        return
    if statement.steps:
        step = decode_step(statement.steps[0])
        if isinstance(step, AttributeChanges) and step.undo:
            kept = _without_skipped(state, step) if step.is_watched else step
            state.ledger.add(step.undo, UndoableStep(StepKind.CHANGE_ATTRIBUTES, body.number, body.remaining), kept)
        statement.intent = _execute_step(state, header, step, index, trackers)
        del statement.steps[0]
    if not statement.steps and statement.intent not in state.intents:
        state.end_statement(body.number)


def _without_skipped(state: DatabaseState, step: AttributeChanges) -> AttributeChanges:
    """Return the changes that a step is about to make. Its undo must not clear a value that was there already."""
    devices = {}
    for device, changes in step.devices.items():
        stored = state.tree.attributes_of(device, step.measurement)
        if stored is not None and (due := {key: pair for key, pair in changes.items() if stored.get(key) == pair[0]}):
            devices[device] = due
    return structs.replace(step, devices=devices)


def _execute_step(
    state: DatabaseState, header: EntryHeader, step: StatementStep, index: int, trackers: ChangeTrackers
) -> int:
    """Execute a statement step. Return the number of the delete intent that it started, or 0."""
    if isinstance(step, AttributeChanges):
        _change_attributes(state, step, index)
        values: dict[str, dict[str, str | None]] = {}
        for device, changes in step.devices.items():
            for key, (_, new) in changes.items():
                values.setdefault(key, {})[device] = new
        trackers.record(header.database_id, AttributesSet(values, dict.fromkeys(values, step.devices)))
        return 0
    try:
        return add_intent(state, header, step).intent
    except CallerError as error:
        if error.code != Status.TIMESERIES_NOT_EXIST:
            raise
        return 0


def _change_attributes(state: DatabaseState, step: AttributeChanges, index: int) -> None:
    """Apply attribute changes, skipping values that a write ordered after the statement has changed since."""
    changed = {}
    watches = state.ledger.attributes
    for device, changes in step.devices.items():
        if (stored := state.tree.attributes_of(device, step.measurement)) is not None:
            due = {key: new for key, (old, new) in changes.items() if stored.get(key) == old}
            if step.reverts:
                due = {key: new for key, new in due.items() if watches.retract(step.reverts, key, device)}
            for key in due if step.is_watched else ():
                watches.note(step.undo, key, device, changes=True)
            merged = stored | due
            changed[device] = tuple(sorted([(key, value) for key, value in merged.items() if value is not None]))
    if changed:
        state.tree.put_attributes(step.measurement, changed)
        state.changed = index
