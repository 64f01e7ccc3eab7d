"""Applies the entries for a database's schema slot: series, the directory of shards, and deletes.

Each function takes the database's state and a decoded body, and returns the entry's outcome. If it raises
CallerError, it has changed nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Sequence

from msgspec.structs import replace

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import OPEN_INTENTS_MAX, PARTITIONS_PER_DATABASE_MAX
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.shard_keys import key_bucket, key_partition, key_text
from iotdb_cluster.data.entries import (
    AlterSeries,
    CreateSeriesEntry,
    DeleteIntent,
    DeleteRetire,
    EnsureSeries,
    EntryHeader,
    IntentKind,
    ListPartition,
    SetAttributes,
)
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.schema_outcomes import (
    CreatedSeries,
    EnsuredSeries,
    RemovedSeries,
    SeriesFailure,
    ShardListing,
    StartedDelete,
)
from iotdb_cluster.data.state import DatabaseState, DataGroupState, Intent, ListedShard, retired_shard
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.data.undo_entries import ListUndoSteps, StepKind, UndoableStep, UndoListing
from iotdb_cluster.data.undo_queue import SeriesBefore
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.schema import (
    PathPattern,
    Series,
    SeriesFilter,
    SeriesSpec,
    join_path,
    path_does_not_exist,
    split_path,
)

OPEN_SHARD_DELETES_MAX = 100_000  # (open intent, shard) pairs per database; every checkpoint stores them


def check_retiring(state: DatabaseState, specs: tuple[SeriesSpec, ...]) -> None:
    """Raise Retiring if one of the series is being deleted. Illegal paths are ignored here."""
    if not state.retiring and state.cleanup is None:
        return
    for spec in specs:
        try:
            nodes = split_path(spec.path)
        except CallerError:  # the series gets this error as its own outcome later
            continue
        state.check_devices_unlocked([join_path(nodes[:-1])])
        series = state.tree.get(spec.path)
        state.check_not_retiring(nodes if series is None else split_path(series.path))


def ensure(state: DatabaseState, body: EnsureSeries, index: int, is_duplicate: bool) -> EnsuredSeries:
    """Create the missing series and describe all of them. A duplicate entry creates nothing.

    A duplicate must also wait for deletes, or it would report the old series under the new schema epoch.
    """
    check_retiring(state, body.series)
    if is_duplicate:
        outcomes: list[Series | CallerError] = [_find_series(state, spec.path) for spec in body.series]
    else:
        before = len(state.tree)
        outcomes = state.tree.ensure_series(body.series)
        if len(state.tree) != before:
            state.changed = index
    return _describe_series(state, outcomes)


def _describe_series(state: DatabaseState, outcomes: Sequence[Series | CallerError]) -> EnsuredSeries:
    results: list[int | SeriesFailure] = []
    renamed: dict[int, str] = {}
    for index, series in enumerate(outcomes):
        if isinstance(series, CallerError):
            results.append((int(series.code), series.message))
            continue
        results.append(int(series.type))
        if series.by_alias:
            renamed[index] = series.measurement
    return EnsuredSeries(state.epoch, results, renamed)


def _find_series(state: DatabaseState, path: str) -> Series | CallerError:
    try:
        return state.tree.get(path) or path_does_not_exist(path)
    except CallerError as error:
        return error


def create(state: DatabaseState, body: CreateSeriesEntry, index: int, is_duplicate: bool) -> CreatedSeries:
    """Create series, each of which may fail on its own.

    The first outcomes are not stored: a repeated entry reports success for every series that exists.
    """
    check_retiring(state, body.series)
    results: list[SeriesFailure | None] = []
    for spec in body.series:
        results.append(None)
        try:
            if not is_duplicate:
                state.tree.create_series(spec)
                state.changed = index
            elif state.tree.get(spec.path) is None:
                raise OutcomeUnknown(f"{spec.path} was not created, or has been deleted since")
        except CallerError as error:
            results[-1] = (int(error.code), error.message)
    return CreatedSeries(state.epoch, results)


def alter(state: DatabaseState, body: AlterSeries, index: int) -> None:
    """Alter a series. Raises CallerError 304 if it does not exist, and 303 or 411 if the change is invalid."""
    series = state.tree.get(body.path)
    state.check_not_retiring(split_path(body.path if series is None else series.path))
    state.tree.alter(body.path, body.change)
    state.changed = index


def set_attributes(
    state: DatabaseState, header: EntryHeader, body: SetAttributes, index: int, is_duplicate: bool
) -> tuple[Collection[str], list[str]]:
    """Set attributes. Return the devices that change, and those skipped because they would exceed the size limit."""
    changed, oversized = state.tree.changed_attributes(body.measurement, body.values)
    if is_duplicate:
        return changed, oversized
    if body.undo or state.ledger.attributes.writers:
        changes = _note_attributes(state, body, set(oversized))
        if body.undo and changes.devices:
            state.ledger.add(body.undo, UndoableStep(StepKind.CHANGE_ATTRIBUTES, header.slot_epoch, index), changes)
    if changed:
        state.tree.put_attributes(body.measurement, changed)
        state.changed = index
    return changed, oversized


def _note_attributes(state: DatabaseState, body: SetAttributes, skipped: Container[str]) -> AttributeChanges:
    """Record the writer of an entry's attributes, and return the values that change or are watched."""
    changes = AttributeChanges(body.measurement, {}, body.undo)
    for key, by_device in body.values.items():
        for device, new in by_device.items():
            if device in skipped or (stored := state.tree.attributes_of(device, body.measurement)) is None:
                continue
            old = stored.get(key)
            if state.ledger.attributes.note(body.undo, key, device, changes=old != new) or old != new:
                changes.devices.setdefault(device, {})[key] = (old, new)
    return changes


# --- the directory of partitions --------------------------------------------------------------------------------------


def check_listing(state: DatabaseState, header: EntryHeader) -> None:
    """Raise NotReady while a cleanup decides whether the partition is retired."""
    if state.is_locked(header.shard_key):
        raise NotReady(f"the empty time partition {key_partition(header.shard_key)} is being retired")


def list_partition(state: DatabaseState, header: EntryHeader, body: ListPartition) -> ShardListing:
    """Add a shard to the directory if it is new, and return the values with which to open it.

    The floor rises with each DELETE TIMESERIES. So if all copies of a shard are lost and it is opened again, it refuses
    writes that were resolved before the delete.
    """
    key, sharding = header.shard_key, state.sharding
    check_listing(state, header)
    first = state.directory.get(key_partition(key))
    if key_bucket(key):
        if state.last_cleanup and (first is None or first.generation != header.generation):
            raise retired_shard(key)
    elif body.recovered is not None and first is not None and first.generation < header.generation:
        state.remove_partition(key)  # its retirement was rolled back
    listed = state.directory.get(key) or _add_shard(state, header, body)
    if body.recovered is not None:  # a shard ignores deletes up to its last intent, and refuses epochs below its floor
        floor, last_intent = body.recovered
        state.epoch, state.last_intent = max(state.epoch, floor), max(state.last_intent, last_intent)
    listing = ShardListing(listed.floor, listed.last_intent, cleanup=state.last_cleanup)
    if state.last_cleanup:
        listing.generation = listed.generation
    if key_bucket(key):
        return replace(listing, slot=listed.slot, layout=sharding.layout_to_record(key))
    DataGroupState.check_same_slot(body.slot, listed.slot)
    if key in sharding.layouts:
        listing.slot = listed.slot
        listing.buckets, listing.fill = sharding.layouts[key]
        if body.devices:
            sharding.enroll(body.devices, listing.buckets * listing.fill)
            listing.first_devices = sharding.first_devices.hex()
    return listing


def _add_shard(state: DatabaseState, header: EntryHeader, body: ListPartition) -> ListedShard:
    key, sharding = header.shard_key, state.sharding
    if bucket := key_bucket(key):
        if bucket >= sharding.layouts.get(key_partition(key), (1, 0))[0]:
            raise CallerError(
                Status.PARTITION_NOT_READY,
                f"storage group {header.database_id} has no shard {key_text(key)}: try again",
            )
    elif state.partition_count >= PARTITIONS_PER_DATABASE_MAX and not body.exempt:
        raise limit_exceeded(
            f"the database or table has reached the limit of {PARTITIONS_PER_DATABASE_MAX} time partitions: check "
            "the sender's clock and timestamp precision, and delete rows with wrong times; rows near the current time "
            "are still accepted"
        )
    elif body.buckets > 1:
        sharding.layouts[key] = body.buckets, body.fill
    generation = header.generation if bucket or body.recovered is not None else state.last_cleanup
    listed = ListedShard(body.slot, state.epoch, state.last_intent, state.last_intent, generation)
    state.add_shard(key, listed)
    return listed


# --- deletes ----------------------------------------------------------------------------------------------------------


def _affected_shards(state: DatabaseState, body: DeleteIntent) -> list[int]:
    if body.intent is IntentKind.TIMESERIES:
        return sorted(state.directory)
    return sorted(key for key in state.directory if body.first <= key_partition(key) <= body.last)


def check_intent(state: DatabaseState, database_id: int, body: DeleteIntent) -> list[int]:
    """Validate a new delete and return the keys of the affected shards.

    Raises CallerError 413 if too many deletes are open, and 304 if there is no matching series to delete.
    """
    if body.intent is IntentKind.RANGE and not state.statements.keys().isdisjoint(state.corrections):
        # The correction may have read these rows, and would write them again.
        raise NotReady("an UPDATE or DELETE is still changing rows of the table")
    if len(state.intents) >= OPEN_INTENTS_MAX:
        raise CallerError(
            Status.WRITE_PROCESS_REJECT,
            f"{len(state.intents)} deletes in storage group {database_id} are not finished yet: try again later",
        )
    shard_keys = _affected_shards(state, body)
    pairs = sum(len(intent.partitions) for intent in state.intents.values()) + len(shard_keys)
    if state.intents and pairs > OPEN_SHARD_DELETES_MAX:
        raise CallerError(
            Status.WRITE_PROCESS_REJECT,
            f"the unfinished deletes in storage group {database_id} cover {pairs} partitions: try again later",
        )
    if body.intent is IntentKind.TIMESERIES and not any(
        state.tree.match(candidate, limit=1) for candidate in body.patterns
    ):
        paths = " ".join(str(pattern) for pattern in body.patterns)
        raise CallerError(Status.TIMESERIES_NOT_EXIST, f"Path [{paths}] does not exist")
    return shard_keys


def add_intent(state: DatabaseState, header: EntryHeader, body: DeleteIntent) -> StartedDelete:
    """Start a delete, which is acknowledged when its intent is retired."""
    shard_keys = check_intent(state, header.database_id, body)
    choice = SeriesFilter(template=body.template)
    if body.template is not None and any(state.tree.has_rejected(pattern, choice) for pattern in body.patterns):
        raise CallerError(Status.METADATA_ERROR, "series were created while the delete was being prepared: try again")
    number = state.last_intent + 1
    body = replace(body, patterns=_resolve_aliases(state, body.patterns), template=None)
    previous_intents = {}
    for key in shard_keys:
        listed = state.directory[key]
        previous_intents[key] = listed.assigned
        # The floor rises in case the shard is reopened after all copies are lost.
        floor = number if body.intent is IntentKind.TIMESERIES else listed.floor
        state.directory[key] = ListedShard(listed.slot, floor, listed.last_intent, number, listed.generation)
    state.last_intent = number
    if body.intent is IntentKind.TIMESERIES:
        state.epoch = number
    state.add_intent(Intent(number, body, previous_intents, header.request[:3]))
    if body.undo:
        _record_for_undo(state, body, number, tuple(shard_keys))
    return StartedDelete(number)


def _record_for_undo(state: DatabaseState, body: DeleteIntent, number: int, shard_keys: tuple[int, ...]) -> None:
    if body.intent is IntentKind.TIMESERIES and not body.replacements:
        old = SeriesBefore(state.tree.snapshot(), body.patterns)
        state.ledger.add(body.undo, UndoableStep(StepKind.DELETE_SERIES, number, 0, shard_keys), old)
    else:
        kind = StepKind.REPLACE_SERIES if body.replacements else StepKind.DELETE_RANGE
        state.ledger.add(body.undo, UndoableStep(kind, number, 0, shard_keys))


def list_undo_steps(state: DatabaseState, body: ListUndoSteps) -> UndoListing:
    steps = state.ledger.steps.get(body.undo, [])
    keys = {key for step in steps for key in step.shard_keys} if body.undo else state.directory
    shards = {key: state.directory[key] for key in sorted(keys) if key in state.directory}
    generations = {key: shard.generation for key, shard in shards.items() if shard.generation}
    slots = {key: shard.slot for key, shard in shards.items()}
    return UndoListing(steps, slots, generations, state.ledger.attributes.later_records(body.undo))


def _resolve_aliases(state: DatabaseState, patterns: Sequence[PathPattern]) -> tuple[PathPattern, ...]:
    """Add the real paths of the series that the patterns name by alias, because points are stored without aliases."""
    real = list(patterns)
    for pattern in patterns:
        if not pattern.has_wildcard:
            named = state.tree.match(PathPattern(pattern.nodes, False, pattern.prefix_stars))
            real.extend(PathPattern.exact(series.path) for series in named if series.by_alias)
    return tuple(real)


def repeated_intent(state: DatabaseState, request: RequestId) -> StartedDelete:
    """Return the result of a duplicate delete request: the number of its intent, or 0 if that is retired."""
    for intent in state.intents.values():
        if intent.request == request[:3]:
            return StartedDelete(intent.number)
    return StartedDelete(0)


def retire(state: DatabaseState, body: DeleteRetire, index: int) -> RemovedSeries:
    """Remove a delete's series from the schema, and end the intent if this is its last step."""
    if body.number > state.last_intent:
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"delete {body.number} was never started")
    intent = state.remove_intent(body.number) if body.high is None else state.intents.get(body.number)
    if intent is None or intent.delete.intent is not IntentKind.TIMESERIES:
        return RemovedSeries(0)
    removed = state.tree.delete_all(intent.delete.patterns, (body.low, body.high))
    if body.high is None:
        state.tree.ensure_series(intent.delete.replacements)  # the undo checks which of them exist
    if removed or intent.delete.replacements:
        state.changed = index
    return RemovedSeries(removed)
