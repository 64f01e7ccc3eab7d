"""The `insertString...` methods, and the step that writes any decoded insert and builds its response."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Any

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.rpc.clients.calls import CallContext, login_of, require_equal_lengths
from iotdb_cluster.rpc.clients.replies import multiple_error_status, status_of, unambiguous_error
from iotdb_cluster.rpc.handler import InsertKind, Redirect, Session, TextRow
from iotdb_cluster.rpc.ingest.values import NO_MEASUREMENTS, InsertCall


async def insert_string_record(caller: CallContext, req: Any) -> Any:
    insert = InsertCall(req.sessionId, InsertKind.STRING_RECORD, 1, bool(req.isAligned))
    require_equal_lengths("a string record", req.measurements, req.values)
    if not req.measurements:
        raise CallerError(Status.QUERY_PROCESS_ERROR, NO_MEASUREMENTS)
    insert.rows.append(TextRow(req.deviceId, tuple(req.measurements), req.values, req.timestamp))
    insert.row_items.append(0)
    return await write(caller, insert)


async def insert_string_records(caller: CallContext, req: Any) -> Any:
    """Insert string records of several devices (`deviceIds`) or of one (`prefixPath`)."""
    single_device = getattr(req, "prefixPath", None)
    devices = req.deviceIds if single_device is None else [single_device] * len(req.timestamps)
    kind = InsertKind.STRING_RECORDS if single_device is None else InsertKind.STRING_RECORDS_OF_ONE_DEVICE
    insert = InsertCall(req.sessionId, kind, len(devices), bool(req.isAligned))
    require_equal_lengths(kind.value, devices, req.measurementsList, req.valuesList, req.timestamps)
    for i, device in enumerate(devices):
        names, values = req.measurementsList[i], req.valuesList[i]
        if len(names) != len(values):
            insert.errors[i] = CallerError(
                Status.ILLEGAL_PARAMETER, f"a record has {len(names)} measurements and {len(values)} values"
            )
            continue
        if not names:
            insert.errors[i] = CallerError(Status.QUERY_PROCESS_ERROR, NO_MEASUREMENTS)
            continue
        if non_empty := list(filter(None, values)):
            insert.rows.append(TextRow(device, tuple(compress(names, values)), non_empty, req.timestamps[i]))
            insert.row_items.append(i)
    return await write(caller, insert)


async def write(caller: CallContext, insert: InsertCall) -> Any:
    """Pass an insert to the handler. Return a TSStatus on failure, and a Redirect or None on success."""
    session = login_of(caller, insert.session_id).session
    if insert.categories is not None and not insert.errors:
        for block in insert.blocks:
            tablet = block if isinstance(block, Tablet) else block.to_tablet()
            await caller.handler.insert_table(session, tablet, insert.categories)
        return None
    if session.dialect.single_write_error:
        return await _write_with_single_error(caller, session, insert)
    errors, kind = insert.errors, insert.kind
    if -1 in errors:
        raise errors[-1]
    if insert.count == 0 and kind is not InsertKind.RECORDS_OF_ONE_DEVICE:
        raise CallerError(Status.QUERY_PROCESS_ERROR, f"{kind.value} has nothing to insert")
    redirect: Redirect | None = None
    single = not errors and not (insert.blocks and insert.rows)  # one handler call decides the whole response
    if insert.blocks:
        try:
            redirect = await caller.handler.insert(session, insert.blocks, kind, aligned=insert.aligned)
        except CallerError as error:
            if kind in (InsertKind.RECORD, InsertKind.TABLET) or (single and not error.parts):
                return _report_failure(caller, session, kind, unambiguous_error(error, session))
            _assign_errors(error, insert.block_items, errors)
    if insert.rows:
        try:
            redirect = await caller.handler.insert_text(session, insert.rows, kind, aligned=insert.aligned)
        except CallerError as error:
            if single and not error.parts:
                return _report_failure(caller, session, kind, unambiguous_error(error, session))
            _assign_errors(error, insert.row_items, errors)
    if not errors:
        return redirect if kind.one_device else None
    if kind in (InsertKind.RECORD, InsertKind.TABLET, InsertKind.STRING_RECORD):
        return _report_failure(caller, session, kind, unambiguous_error(errors[min(errors)], session))
    failures = [errors[i] for i in sorted(errors)]
    caller.record_failure(session, kind.value, CallerError(Status.MULTIPLE_ERROR, "some items failed", failures))
    if kind is InsertKind.RECORDS_OF_ONE_DEVICE:  # as in IoTDB 0.12, the response lists only the failures
        return multiple_error_status(failures, session.dialect, insert.count)
    return multiple_error_status([errors.get(i) for i in range(insert.count)], session.dialect)


async def _write_with_single_error(caller: CallContext, session: Session, insert: InsertCall) -> Any:
    """Write an insert for a 1.0+ client: report at most one error, and ignore records without measurements."""
    errors = insert.errors
    redirect: Redirect | None = None
    if errors:
        errors = {item: error for item, error in errors.items() if error.message != NO_MEASUREMENTS}
    if insert.blocks:
        try:
            redirect = await caller.handler.insert(session, insert.blocks, insert.kind, aligned=insert.aligned)
        except CallerError as error:
            _assign_most_severe(error, insert.block_items, errors)
    if insert.rows:
        try:
            redirect = await caller.handler.insert_text(session, insert.rows, insert.kind, aligned=insert.aligned)
        except CallerError as error:
            _assign_most_severe(error, insert.row_items, errors)
    if errors and (failure := most_severe(map(errors.get, sorted(errors)))) is not None:
        return _report_failure(caller, session, insert.kind, failure)
    return redirect if redirect is not None and insert.kind.one_device else None


def _assign_most_severe(error: CallerError, items: Sequence[int], errors: dict[int, CallerError]) -> None:
    """Assign the failures of a handler call to its items, or the most severe one to the first item."""
    if len(error.parts) == len(items):  # parts are in block order, which is not the order of the call
        _assign_errors(error, items, errors)
    else:
        errors.setdefault(items[0], most_severe(error.parts) or error)


def _report_failure(caller: CallContext, session: Session, kind: InsertKind, error: CallerError) -> Any:
    """Record a failed insert and return its TSStatus."""
    caller.record_failure(session, kind.value, error)
    return status_of(error, session.dialect)


def _assign_errors(error: CallerError, items: Sequence[int], errors: dict[int, CallerError]) -> None:
    """Assign the failures of a handler call to the items of the client's call."""
    if not error.parts:
        errors.update(dict.fromkeys(items, error))
        return
    check(len(error.parts) == len(items), "%d results for %d parts of an insert", len(error.parts), len(items))
    errors.update({item: part for item, part in zip(items, error.parts, strict=True) if part is not None})
