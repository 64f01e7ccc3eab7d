"""How a data group applies or rejects each kind of log entry."""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, CorruptData, InvariantViolation, Moved, StaleSchema, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.packing import pack_sliced, unpack
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.deletes import DeleteProgress, due_actions
from iotdb_cluster.data.entries import (
    AlterSeries,
    CreateSeriesEntry,
    DeleteInShard,
    DeleteIntent,
    DeleteRetire,
    DropDatabaseEntry,
    EnsureSeries,
    EnsureSets,
    EntryHeader,
    Expire,
    IntentKind,
    ListPartition,
    OpenShard,
    encode,
    encode_insert,
    encode_shards,
)
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import OwnSlots
from iotdb_cluster.data.outcomes import DONE, EntryResult, NotReady, Retiring, StaleRequest
from iotdb_cluster.data.state import DataGroupState, ShardState, SlotState
from iotdb_cluster.schema import PathPattern, SeriesChange, SeriesSpec, template_declarations
from iotdb_cluster.storage import ShardId
from tests.simulator.disk import PowerCut, SimulatedDisk

DATABASE_ID = 5
SLOT = 40


class Log:
    """A data group with its log, and helpers that build and apply entries."""

    def __init__(self) -> None:
        self.files = SimulatedDisk()
        self.group = DataGroup.open(1, self.files, "/data/group1")
        self.payloads: list[bytes] = []
        self.sequence = 0
        self.epoch = 1
        self.add(OwnSlots(((SLOT, SLOT + 9, 1),), 3))

    def request(self) -> RequestId:
        self.sequence += 1
        return RequestId(1, 1, self.sequence, 1)

    def header(self, partition: int = 0, schema_epoch: int = 0, slot: int = SLOT) -> EntryHeader:
        return EntryHeader(self.request(), DATABASE_ID, slot, self.epoch, schema_epoch, partition)

    def put(self, payload: bytes) -> EntryResult:
        self.payloads.append(payload)
        return self.group.apply(len(self.payloads), 1, payload)

    def add(self, body: EntryBody, **header: Any) -> EntryResult:
        return self.put(encode(self.header(**header), body))

    def value(self, body: EntryBody, **header: Any) -> Any:
        result = self.add(body, **header)
        assert result.error is None, result
        return result.value

    def error(self, body: EntryBody, **header: Any) -> CallerError:
        payload = encode(self.header(**header), body)
        with pytest.raises(CallerError) as refused:
            self.group.validate(payload)
        result = self.put(payload)
        assert type(result.error) is type(refused.value)
        assert result.error is not None
        return result.error

    def create(self, *names: str, kind: DataType = DataType.INT64) -> Any:
        return self.value(
            EnsureSeries("root.sg", tuple(SeriesSpec.default(f"root.sg.d.{name}", kind) for name in names))
        )

    def open(self, partition: int = 0) -> None:
        response = self.value(ListPartition(SLOT), partition=partition)
        assert self.add(OpenShard(**response), partition=partition) == DONE

    def insert(self, times: Sequence[int], values: Sequence[int], **header: Any) -> bytes:
        shape = shape_of(("s",), (DataType.INT64,))
        column = Column.of(DataType.INT64, values)
        return encode_insert(self.header(**header), [Tablet("root.sg.d", shape, np.array(times, np.int64), [column])])

    def points(self, partition: int = 0, schema_epoch: int = 1_000) -> dict[int, int]:
        points: dict[int, int] = {}
        with self.group.reader(DATABASE_ID, partition, SLOT, self.epoch, schema_epoch) as reader:
            for times, values in reader.read("root.sg.d", "s", DataType.INT64, INT64_MIN, INT64_MAX):
                points.update(zip(times.tolist(), values.tolist(), strict=True))
        return points

    def replayed(self) -> DataGroup:
        """Reopen the group from disk and replay the rest of the log, as a restart does."""
        group = DataGroup.open(1, self.files, "/data/group1")
        rest = self.payloads[group.applied :]
        group.apply_many(group.applied + 1, [1] * len(rest), rest)
        return group


@pytest.fixture
def log() -> Log:
    return Log()


def range_delete(low: int, high: int) -> DeleteIntent:
    return DeleteIntent(IntentKind.RANGE, (PathPattern.parse("root.sg.d"),), low, high)


SERIES = DeleteIntent(IntentKind.TIMESERIES, (PathPattern.exact("root.sg.d.s"),))


def test_auto_created_series_store_points_and_keep_their_first_type(log: Log) -> None:
    assert log.create("s", "t") == {"epoch": 0, "series": [2, 2], "measurements": {}}
    log.open()
    assert log.put(log.insert([3, 1, 2], [30, 10, 20])) == DONE
    assert log.put(log.insert([1], [11])) == DONE
    assert log.points() == {1: 11, 2: 20, 3: 30}
    assert log.create("s", kind=DataType.TEXT)["series"] == [2]  # the existing type is returned
    assert sorted(log.group.schema(DATABASE_ID, SLOT, 1).directory) == [0]


def test_create_series_entry_reports_a_status_for_each_series(log: Log) -> None:
    specs = (
        SeriesSpec("root.sg.d.s", DataType.FLOAT, Encoding.RLE, alias="a"),
        SeriesSpec("root.sg.d.s", DataType.FLOAT, Encoding.RLE),
        SeriesSpec("root.sg.d.x", DataType.TEXT, Encoding.GORILLA),
        SeriesSpec("root.sg..x", DataType.TEXT, Encoding.PLAIN),
        SeriesSpec("root.other.d.x", DataType.TEXT, Encoding.PLAIN),
    )
    response = log.value(CreateSeriesEntry("root.sg", specs))
    assert [item and item[0] for item in response["series"]] == [None, 300, 303, 400, 315]
    assert log.create("a") == {"epoch": 0, "series": [3], "measurements": {"0": "s"}}
    assert log.add(AlterSeries("root.sg.d.s", SeriesChange.add_tags({"k": "v"}))) == DONE
    assert log.error(AlterSeries("root.sg.d.none", SeriesChange.add_tags({"k": "v"})), slot=SLOT + 1).code == 500
    assert log.add(AlterSeries("root.sg.d.none", SeriesChange.drop("k"))).error is not None


def test_retried_request_takes_effect_once(log: Log) -> None:
    log.create("s")
    log.open()
    first, second = log.insert([1], [1]), log.insert([1], [2])
    assert log.put(first) == log.put(second) == DONE
    assert log.put(first) == DONE
    assert log.points() == {1: 2}
    later = EntryHeader(RequestId(1, 2, 9, 9), DATABASE_ID, SLOT, 1)
    assert log.put(encode(later, Expire(INT64_MIN))) == DONE
    assert isinstance(log.put(log.insert([1], [3])).error, StaleRequest)
    assert isinstance(log.put(encode(later._replace(request=RequestId(1, 2, 5, 5)), Expire(9))).error, StaleRequest)
    assert log.points() == {1: 2}


def test_malformed_or_misrouted_insert_is_rejected_without_effect(log: Log) -> None:
    log.create("s")
    closed = log.put(log.insert([1], [1])).error
    assert isinstance(closed, NotReady)
    assert closed.shard_closed
    log.open()
    bad = log.insert([1], [1])
    for payload in (bad[:-3], bad + b"x", encode_insert(EntryHeader(NO_REQUEST, DATABASE_ID, SLOT, 1), [])):
        with pytest.raises(CallerError):
            log.group.validate(payload)
        assert log.put(payload).error is not None
    log.epoch = 2
    early = log.put(log.insert([1], [1])).error
    assert isinstance(early, NotReady)
    assert not early.shard_closed
    log.add(OwnSlots(((SLOT, SLOT, 2),), 4))
    log.epoch = 1
    assert isinstance(log.put(log.insert([1], [1])).error, Moved)
    log.epoch = 2
    assert log.points() == {}
    assert log.put(log.insert([1], [7])) == DONE
    assert log.value(OwnSlots(((SLOT, SLOT, 3),), 3)) == {"slots": 0}  # an outdated meta index
    assert log.value(OwnSlots(((SLOT, SLOT, 2),), 9)) == {"slots": 0}
    with pytest.raises(CorruptData):
        log.group.apply(10_000, 1, b"\x02" + bad[1:])


def test_multi_shard_insert_is_atomic(log: Log) -> None:
    log.create("s")
    log.open(0)
    column = Column.of(DataType.INT64, [7])
    block = Tablet("root.sg.d", shape_of(("s",), (DataType.INT64,)), np.array([1], np.int64), [column])

    def both() -> bytes:
        header = log.header()
        return encode_shards([(header, [block]), (header._replace(shard_key=1, slot=SLOT), [block])])

    entry = both()
    for refuse in (log.group.validate, lambda payload: _raise(log.put(payload))):
        with pytest.raises(NotReady) as refused:
            refuse(entry)
        assert refused.value.shard_closed
    assert log.points(0) == {}
    log.open(1)
    log.group.validate(entry)
    assert log.put(entry) == DONE
    assert log.put(log.insert([1], [8], partition=1)) == DONE
    assert log.put(entry) == DONE  # a retry with the same request id
    assert (log.points(0), log.points(1)) == ({1: 7}, {1: 8})
    for job in log.group.store.seal([ShardId(DATABASE_ID, 0)]):  # at the restart, one of the shards is in a file
        job.run()
        job.finish()
    assert log.replayed().digest() == log.group.digest()
    entry = both()
    log.add(OwnSlots(((SLOT, SLOT, 2),), 4))
    with pytest.raises(Moved):
        log.group.validate(entry)
    assert isinstance(log.put(entry).error, Moved)


def _raise(result: EntryResult) -> None:
    assert result.error is not None
    raise result.error


def test_insert_retried_after_its_shard_opens_is_applied_only_once(log: Log) -> None:
    """An insert that is retried after its shard opens is applied only once.

    A duplicate may arrive after newer writes, so the retry must keep the original request id.
    """
    log.create("s")
    waiting = log.insert([1], [1])
    assert isinstance(log.put(waiting).error, NotReady)
    log.open()
    assert log.put(waiting) == DONE
    assert log.put(log.insert([1], [2])) == DONE
    assert log.put(waiting) == DONE
    assert log.points() == {1: 2}


def test_range_delete_removes_points_once_and_then_retires(log: Log) -> None:
    log.create("s")
    log.open()
    log.put(log.insert([1, 2, 3], [1, 2, 3]))
    response = log.value(range_delete(2, 3))
    assert response == {"intent": 1}
    progress = DeleteProgress()
    [action] = due_actions(log.group, progress)
    assert action.body == DeleteInShard(1, 0, range_delete(2, 3), OpenShard(0, 0))
    assert log.put(encode(action.header._replace(slot_epoch=1), action.body)) == DONE
    progress.finished(action)
    assert log.points(schema_epoch=0) == {1: 1}
    log.put(log.insert([2], [20]))
    assert log.put(encode(action.header._replace(slot_epoch=1), action.body)) == DONE  # a late duplicate
    assert log.points() == {1: 1, 2: 20}
    [retire] = due_actions(log.group, progress)
    assert not log.group.is_retired(DATABASE_ID, 1)
    assert log.put(encode(retire.header, retire.body)).value == {"series": 0}
    assert log.group.is_retired(DATABASE_ID, 1)
    assert list(due_actions(log.group, progress)) == []


def test_series_delete_blocks_recreation_until_retired_and_rejects_stale_inserts(log: Log) -> None:
    log.create("s")
    log.open()
    log.open(7)
    log.put(log.insert([1], [1]))
    assert log.value(SERIES) == {"intent": 1}
    with pytest.raises(Retiring):
        log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["s"], ["root.sg.d"])])
    lookup = log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["t"], ["root.sg.d"]), (["t", "u"], ["root.sg.x"])])
    assert (lookup.epoch, [lookup.sets[index].types for (index,) in lookup.indexes]) == (1, [(), ()])
    assert [item.path for item in log.group.schema(DATABASE_ID, SLOT, 1).tree.match(PathPattern.parse("root"))] == [
        "root.sg.d.s"
    ]
    with pytest.raises(Retiring, match="being deleted") as blocked:
        raise log.error(EnsureSeries("root.sg", (SeriesSpec.default("root.sg.d.s", DataType.TEXT),)))
    assert (blocked.value.number, blocked.value.partitions) == (1, (0, 7))
    assert log.create("other")["epoch"] == 1
    assert log.points(schema_epoch=0) == {1: 1}
    progress = DeleteProgress()
    actions = list(due_actions(log.group, progress))
    assert [action.header.shard_key for action in actions] == [0, 7]
    for action in actions:
        progress.started(action)
    assert list(due_actions(log.group, progress)) == []
    for action in actions:
        assert log.put(encode(action.header._replace(slot_epoch=1), action.body)) == DONE
        progress.finished(action)
    assert isinstance(log.put(log.insert([1], [5], schema_epoch=0)).error, StaleSchema)
    with pytest.raises(StaleSchema):
        log.points(schema_epoch=0)
    assert log.points(schema_epoch=1) == {}
    assert log.value(DeleteRetire(1)) == {"series": 1}
    assert log.value(DeleteRetire(1)) == {"series": 0}
    assert log.error(SERIES).code == Status.TIMESERIES_NOT_EXIST
    assert log.create("s") == {"epoch": 1, "series": [2], "measurements": {}}
    assert log.put(log.insert([9], [9], schema_epoch=1)) == DONE
    assert log.points() == {9: 9}
    log.open(8)
    assert log.group.shards()[DATABASE_ID, 8].floor == 1


def test_deleting_a_series_by_alias_removes_its_points(log: Log) -> None:
    log.value(CreateSeriesEntry("root.sg", (SeriesSpec("root.sg.d.s", DataType.INT64, Encoding.RLE, alias="a"),)))
    log.open()
    log.put(log.insert([1], [1]))
    log.value(DeleteIntent(IntentKind.TIMESERIES, (PathPattern.exact("root.sg.d.a"),)))
    with pytest.raises(Retiring):
        raise log.error(EnsureSeries("root.sg", (SeriesSpec.default("root.sg.d.s", DataType.TEXT),)))
    [action] = due_actions(log.group, DeleteProgress())
    log.put(encode(action.header._replace(slot_epoch=1), action.body))
    assert log.points() == {}
    assert log.value(DeleteRetire(1)) == {"series": 1}


def test_delete_intents_apply_in_order_and_only_to_affected_partitions(log: Log) -> None:
    log.create("s")
    log.open(0)
    log.open(3)
    log.value(DeleteIntent(IntentKind.RANGE, SERIES.patterns, 0, 9, 0, 0))
    log.value(DeleteIntent(IntentKind.RANGE, SERIES.patterns, 0, 9, 3, 3))
    log.value(DeleteIntent(IntentKind.RANGE, SERIES.patterns, 0, 9, -5, 5))
    first, second, third = log.group.intents(DATABASE_ID)
    assert [item.partitions for item in (first, second, third)] == [{0: 0}, {3: 0}, {0: 1, 3: 2}]
    progress = DeleteProgress()
    assert [action.key for action in due_actions(log.group, progress)] == [(DATABASE_ID, 1, 0), (DATABASE_ID, 2, 3)]
    early = log.add(DeleteInShard(3, 1, third.delete, OpenShard(0, 0))).error
    assert isinstance(early, NotReady)


def test_shard_reopened_after_losing_all_replicas_accepts_deletes(log: Log) -> None:
    log.create("s", "t")
    log.open(2)
    progress = DeleteProgress()
    for _ in range(2):
        log.value(DeleteIntent(IntentKind.TIMESERIES, (PathPattern.exact("root.sg.d.s"),)))
        [action] = due_actions(log.group, progress)
        assert log.put(encode(action.header._replace(slot_epoch=1), action.body)) == DONE
        progress.finished(action)
        [retire] = due_actions(log.group, progress)
        log.put(encode(retire.header, retire.body))
        log.create("s")
    del log.group.shards()[DATABASE_ID, 2]  # as if the slot had been recreated empty
    opening = log.value(ListPartition(SLOT), partition=2)
    assert opening["floor"] == 2  # rejects series that were resolved before the deletes
    log.value(range_delete(0, 9))
    [action] = due_actions(log.group, progress)
    assert log.put(encode(action.header._replace(slot_epoch=1), action.body)) == DONE


def test_newer_slot_epoch_in_meta_rejects_reads_but_not_logged_inserts(log: Log) -> None:
    log.create("s")
    log.open()
    insert = log.insert([1], [2])
    log.group.validate(insert)
    log.group.meta_epoch_of = {SLOT: 2}.__getitem__
    for read in (
        lambda: log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["s"], ["root.sg.d"])]),
        lambda: log.group.reader(DATABASE_ID, 0, SLOT, 1, 0),
    ):
        with pytest.raises(Moved):
            read()
    assert log.put(insert) == DONE


def test_reading_many_shards_refuses_the_same_requests_as_reading_one(log: Log) -> None:
    def outcome(read: Callable[[], object]) -> object:
        try:
            return read()
        except CallerError as error:
            return [] if isinstance(error, NotReady) and error.shard_closed else (type(error), error.message)

    log.create("s")
    log.open()
    state = DataGroupState()
    group = DataGroup(1, log.files, "/data/group1", log.group.store, state, 0, 0)
    slot_states = [SlotState(2, 3), SlotState(2, 3, owned=False), SlotState(2, 3, move=7, fence=3)]
    shard_states = [ShardState(SLOT, 5, 0), ShardState(SLOT, 5, 0, generation=1)]
    states = itertools.product(slot_states, shard_states, ({}, {DATABASE_ID: 9}), (2, 3))
    requests = list(itertools.product((0, 1), (SLOT, SLOT + 1, SLOT + 10), (1, 2, 3), (4, 5)))
    read_count = 0
    for (slot_state, shard_state, dropped, meta_epoch), request in itertools.product(states, requests):
        state.slots = {SLOT: slot_state, SLOT + 1: slot_state}
        state.shards = {(DATABASE_ID, 0): shard_state}
        state.dropped = dropped
        group.meta_epoch_of = lambda _, epoch=meta_epoch: epoch
        with contextlib.ExitStack() as pins:
            one = outcome(lambda: [pins.enter_context(group.reader(DATABASE_ID, *request)).shard_id.shard_key])  # noqa: B023
            many = outcome(lambda: list(group.readers(DATABASE_ID, [request[:3]], request[3], pins)))  # noqa: B023
        assert many == one, (slot_state, shard_state, dropped, meta_epoch, request)
        read_count += many == [0]
    assert read_count == len(shard_states)


def test_write_is_rejected_as_moved_only_after_the_log_records_the_move(log: Log) -> None:
    """A write is rejected with `Moved` only after the group's log records the slot move.

    After `Moved`, a coordinator retries with a new request id, so a pending earlier attempt must not also apply.
    """
    log.create("s")
    log.open()
    insert = log.insert([1], [2])
    deletion = encode(log.header(), range_delete(0, 9))
    log.group.meta_epoch_of = {SLOT: 3}.__getitem__
    for entry in (insert, deletion):
        with pytest.raises(NotReady, match="waiting for this group's log"):
            log.group.validate(entry)
    assert log.put(insert) == DONE
    log.group.validate(insert)  # its outcome is now recorded
    log.value(OwnSlots(((SLOT, SLOT, 3),), 50))
    log.group.validate(insert)
    for entry in (log.insert([1], [2]), deletion):
        with pytest.raises(Moved):
            log.group.validate(entry)


def test_delete_opens_a_shard_that_is_listed_but_not_yet_open(log: Log) -> None:
    log.create("s")
    opening = log.value(ListPartition(SLOT), partition=2)
    log.value(SERIES)
    [action] = due_actions(log.group, DeleteProgress())
    assert log.put(encode(action.header._replace(slot_epoch=1), action.body)) == DONE
    shard = log.group.shards()[DATABASE_ID, 2]
    assert (shard.floor, shard.last_intent) == (1, 1)
    assert log.value(ListPartition(SLOT), partition=2) == {**opening, "floor": 1}
    assert log.add(OpenShard(**opening), partition=2) == DONE
    assert (shard.floor, shard.last_intent) == (1, 1)


def test_retried_schema_entries_are_idempotent_and_do_not_recreate_deleted_series(log: Log) -> None:
    body = EnsureSeries("root.sg", (SeriesSpec.default("root.sg.d.s", DataType.INT64),))
    first = encode(log.header(), body)
    assert log.put(first).value == log.put(first).value
    created = encode(log.header(), CreateSeriesEntry("root.sg", (SeriesSpec.default("root.sg.d.t", DataType.TEXT),)))
    assert log.put(created).value == log.put(created).value == {"epoch": 0, "series": [None]}
    log.open()
    intent = encode(log.header(), SERIES)
    assert log.put(intent).value == log.put(intent).value == {"intent": 1}
    blocked = log.put(first)  # it would name the old series under the new epoch
    assert isinstance(blocked.error, Retiring)
    log.value(DeleteRetire(1))
    assert log.put(intent).value == {"intent": 0}
    assert [item[0] for item in log.put(first).value["series"]] == [Status.TIMESERIES_NOT_EXIST]
    assert log.group.schema(DATABASE_ID, SLOT, 1).tree.get("root.sg.d.s") is None  # type: ignore[union-attr]


def test_dropped_database_rejects_all_later_entries(log: Log) -> None:
    log.create("s")
    log.open()
    log.put(log.insert([1], [1]))
    assert log.add(DropDatabaseEntry(77)) == log.add(DropDatabaseEntry(78)) == DONE
    assert log.group.shards() == {}
    assert log.group.database_ids() == []
    late = (
        ListPartition(SLOT),
        OpenShard(0, 0),
        SERIES,
        DeleteInShard(1, 0, SERIES, OpenShard(0, 0)),
        Expire(5),
        EnsureSeries("root.sg", ()),
    )
    for body in late:
        assert log.error(body).code == Status.STORAGE_GROUP_NOT_EXIST
    with pytest.raises(CallerError):
        log.points()
    assert log.replayed().digest() == log.group.digest()


def test_expiry_removes_only_old_points_written_before_the_expire_entry(log: Log) -> None:
    log.create("s")
    log.open()
    log.put(log.insert([1, 5, 9], [1, 5, 9]))
    assert log.add(Expire(6)) == DONE
    log.put(log.insert([2], [2]))
    assert log.points() == {2: 2, 9: 9}


def test_group_rejects_partitions_and_delete_intents_beyond_their_limits(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("iotdb_cluster.data.schema_slot.PARTITIONS_PER_DATABASE_MAX", 2)
    monkeypatch.setattr("iotdb_cluster.data.schema_slot.OPEN_INTENTS_MAX", 1)
    log.create("s")
    for partition in (0, 1, 0):
        log.value(ListPartition(SLOT), partition=partition)
    refused = log.add(ListPartition(SLOT), partition=2).error
    assert refused is not None
    assert refused.code == Status.WRITE_PROCESS_REJECT
    log.value(SERIES)
    assert log.error(SERIES).code == Status.WRITE_PROCESS_REJECT


def test_apply_many_handles_packed_rows_between_empty_entries(log: Log) -> None:
    log.create("s")
    log.open()
    shape = shape_of(("s",), (DataType.INT64,))
    table = np.zeros(2, shape.row_dtype)
    table["time"], table["c0"] = [4, 5], [40, 50]
    table.view(np.uint8).reshape(2, -1)[:, 8] = int(DataType.INT64)
    payload = encode_insert(log.header(), [RowBlock("root.sg.d", shape, table.tobytes())])
    log.group.validate(payload)
    results = log.group.apply_many(len(log.payloads) + 1, [2, 2, 3], [b"", payload, b""])
    assert results == [DONE, DONE, DONE]
    assert (log.group.applied, log.group.applied_term) == (len(log.payloads) + 3, 3)
    assert log.points() == {4: 40, 5: 50}


def test_checkpoint_cannot_be_published_before_its_points_are_flushed(log: Log) -> None:
    log.create("s")
    log.open()
    log.put(log.insert([1], [1]))
    checkpoint = log.group.freeze()
    with pytest.raises(InvariantViolation, match=r"checkpoint at 5, but shard .* still has index 5 in memory"):
        log.group.publisher(checkpoint)
    for job in checkpoint.jobs:
        job.run()
        job.finish()
    log.group.publisher(checkpoint)()
    assert log.replayed().applied == log.group.published == 5


def test_power_cut_during_a_checkpoint_loses_no_points() -> None:
    calls, finished = 0, False
    while not finished:
        calls += 1
        log = Log()
        log.create("s")
        log.open()
        log.put(log.insert([3, 1], [30, 10]))
        log.group.checkpoint_now()
        log.put(log.insert([1, 2], [11, 20]))
        log.files.cut_at = log.files.calls + calls
        try:
            log.group.checkpoint_now()
            finished = True
        except PowerCut:
            log.files.cut_at = None
            log.files.power_on()
            log.group = log.replayed()
            assert log.points() == {1: 11, 2: 20, 3: 30}, f"power cut at call {calls}"
    assert calls > 5


def test_mutated_entries_never_crash_a_data_group(log: Log, insert_payloads: list[bytes]) -> None:
    """Randomly altered log entries never crash a data group.

    Any entry gives a result or a CallerError, or raises CorruptData if its version or kind is unknown.
    """
    log.create("s")
    log.open()
    bodies: list[EntryBody] = [
        EnsureSeries("root.sg", (SeriesSpec.default("root.sg.d.x", DataType.TEXT),)),
        SERIES,
        range_delete(1, 2),
        AlterSeries("root.sg.d.s", SeriesChange.upsert(alias="b", tags={"k": "v"})),
        DeleteInShard(1, 0, SERIES, OpenShard(0, 0)),
        Expire(3),
        ListPartition(SLOT),
        DeleteRetire(1),
        OwnSlots(((1, 2, 3),), 4),
    ]
    random_ = random.Random(11)
    index, taken = len(log.payloads), 0
    for _ in range(3_000):
        if random_.random() < 0.5:
            payload = bytearray(random_.choice(insert_payloads))
        else:
            payload = bytearray(encode(log.header(), random_.choice(bodies)))
        for _ in range(random_.randrange(4)):
            payload[random_.randrange(56 if random_.random() < 0.7 else 0, len(payload))] = random_.randrange(256)
        data = bytes(payload[: random_.randrange(1, len(payload))]) if random_.random() < 0.1 else bytes(payload)
        index += 1
        with contextlib.suppress(CallerError):
            log.group.validate(data)
        try:
            taken += log.group.apply(index, 1, data).error is None
        except CorruptData:
            index -= 1
    assert taken > 40
    assert isinstance(log.group.digest(), str)


@pytest.mark.parametrize("seed", range(20))
def test_slot_states_survive_a_json_round_trip(seed: int) -> None:
    rng = random.Random(seed)
    state = DataGroupState()
    for slot in rng.sample(range(60), rng.randint(0, 60)):
        state.slots[slot] = SlotState(rng.choice((1, 1, 1, 2)), rng.choice((7, 7, 9)))
    restored = DataGroupState.from_json(unpack(pack_sliced(state.capture()))[0], [], [])
    assert restored.slots == state.slots
    assert len(state.capture()["slots"]) <= len(state.slots)


def test_consecutive_equal_slots_are_serialized_as_one_range() -> None:
    state = DataGroupState()
    state.slots.update(dict.fromkeys(range(10, 5_000), SlotState(1, 7)))
    assert state.capture()["slots"] == [[10, 4_999, 1, 7]]


def test_series_delete_is_rejected_if_it_matches_a_template_series(log: Log) -> None:
    log.create("s")
    intent = DeleteIntent(IntentKind.TIMESERIES, (PathPattern.parse("root.sg.*.s", below=False),), template="")
    templated = template_declarations("t", False, [("s", "INT64", "PLAIN", "SNAPPY")])
    log.value(EnsureSets.of("root.sg", [(templated, ["root.sg.late"])]))
    refusal = log.add(intent).error
    assert refusal is not None
    assert (refusal.code, list(log.group.intents(DATABASE_ID))) == (Status.METADATA_ERROR, [])
    narrower = DeleteIntent(IntentKind.TIMESERIES, (PathPattern.parse("root.sg.d.s", below=False),), template="")
    assert log.value(narrower) == {"intent": 1}


def test_series_of_many_devices_are_deleted_in_several_entries(log: Log) -> None:
    facts = template_declarations("t", False, [(name, "INT64", "PLAIN", "SNAPPY") for name in ("s", "kept")])
    log.value(EnsureSets.of("root.sg", [(facts, [f"root.sg.d{number}" for number in range(9_000)])]))
    log.value(DeleteIntent(IntentKind.TIMESERIES, (PathPattern.parse("root.sg.*.s"),)))
    progress, removed = DeleteProgress(), []
    while actions := list(due_actions(log.group, progress)):
        removed.append(log.value(actions[0].body)["series"])
        progress.finished(actions[0])
        if len(removed) == 2:  # a new leader starts from the first device
            progress = DeleteProgress()
    assert (sum(removed), max(removed) < 9_000, list(log.group.intents(DATABASE_ID))) == (9_000, True, [])
    assert {series.measurement for series in log.group.trees()[DATABASE_ID].match(PathPattern.parse("root"))} == {
        "kept"
    }
    assert log.replayed().dump_state() == log.group.dump_state()
