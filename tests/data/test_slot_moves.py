"""The log entries that move slots between data groups: their effects and their rejections."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, CorruptData, Moved
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.packing import pack_sliced, unpack
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.bodies import EntryBody, EntryKind
from iotdb_cluster.data.deletes import DeleteProgress, due_actions
from iotdb_cluster.data.entries import (
    DeleteIntent,
    DropDatabaseEntry,
    EnsureSeries,
    EntryHeader,
    Expire,
    IntentKind,
    ListPartition,
    OpenShard,
    encode,
    encode_insert,
)
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import DiscardImport, Dissolve, DropSlots, Fence, ImportPart, MoveReady, OwnSlots, runs_of
from iotdb_cluster.data.outcomes import DONE, EntryResult, NotReady
from iotdb_cluster.data.state import DataGroupState
from iotdb_cluster.schema import PathPattern, SchemaTree, SeriesSpec
from iotdb_cluster.storage import StagedShard
from iotdb_cluster.storage.disk.move_stage import checksum_of
from tests.simulator.disk import PowerCut, SimulatedDisk

DATABASE_ID, SLOT = 5, 40
SHAPE = shape_of(("s",), (DataType.INT64,))


class Member:
    """A data group with one replica and its log. All instances share one request counter."""

    sequence = 0

    def __init__(self, number: int, *slots: tuple[int, int]) -> None:
        self.disk = SimulatedDisk()
        self.directory = f"/data/group-{number}-1-1"
        self.group = DataGroup.open(number, self.disk, self.directory)
        self.payloads: list[bytes] = []
        if slots:
            self.add(OwnSlots(runs_of(slots), 1))

    def put(self, payload: bytes) -> EntryResult:
        """Apply an entry, and check that `validate` predicts its outcome."""
        refused: CallerError | None = None
        try:
            self.group.validate(payload)
        except CallerError as error:
            refused = error
        self.payloads.append(payload)
        result = self.group.apply(len(self.payloads), 1, payload)
        assert type(result.error) is type(refused), (result, refused)
        return result

    def header(self, epoch: int, partition: int = 0, slot: int = SLOT) -> EntryHeader:
        Member.sequence += 1
        return EntryHeader(RequestId(1, 1, Member.sequence, 1), DATABASE_ID, slot, epoch, 0, partition)

    def add(self, body: EntryBody, header: EntryHeader | None = None) -> EntryResult:
        return self.put(encode(header or EntryHeader(NO_REQUEST), body))

    def value(self, body: EntryBody, header: EntryHeader | None = None) -> Any:
        result = self.add(body, header)
        assert result.error is None, result
        return result.value

    def refused(self, body: EntryBody, header: EntryHeader | None = None) -> type[CallerError]:
        result = self.add(body, header)
        assert result.error is not None
        return type(result.error)

    def insert(self, epoch: int, times: Sequence[int], value: int, partition: int = 0) -> bytes:
        column = Column.of(DataType.INT64, [value] * len(times))
        tablet = Tablet("root.sg.d", SHAPE, np.array(times, np.int64), [column])
        return encode_insert(self.header(epoch, partition), [tablet])

    def begin(self, epoch: int, partitions: Sequence[int] = (0,)) -> None:
        """Create the test series and open its shards."""
        self.value(EnsureSeries("root.sg", (SeriesSpec.default("root.sg.d.s", DataType.INT64),)), self.header(epoch))
        for partition in partitions:
            opening = self.value(ListPartition(SLOT), self.header(epoch, partition))
            assert self.add(OpenShard(**opening), self.header(epoch, partition)) == DONE

    def points(self, epoch: int, partition: int = 0) -> dict[int, int]:
        points: dict[int, int] = {}
        with self.group.reader(DATABASE_ID, partition, SLOT, epoch, 1_000) as reader:
            for times, values in reader.read("root.sg.d", "s", DataType.INT64, INT64_MIN, INT64_MAX):
                points.update(zip(times.tolist(), values.tolist(), strict=True))
        return points

    def flush(self) -> None:
        for job in self.group.store.seal():
            job.run()
            job.finish()

    def restart(self) -> None:
        """Reopen the group, replay its log, and check that the state is unchanged."""
        before = self.group.dump_state()
        self.group = DataGroup.open(self.group.number, self.disk, self.directory)
        rest = self.payloads[self.group.applied :]
        self.group.apply_many(self.group.applied + 1, [1] * len(rest), rest)
        assert self.group.dump_state() == before


def copy_shards(source: Member, source_disk: SimulatedDisk, group: DataGroup, target: SimulatedDisk, move: int) -> int:
    """Copy the fenced shards of a move to the target's staging directory, and return their checksum."""
    stage = group.stage(move)
    stage.begin([list(run) for run in source.group.fenced(move)])
    shards = []
    for pinned, epoch in source.group.pin_fenced(move):
        directory = stage.make_shard_directory(pinned.name)
        for info in pinned.files:
            if not stage.has_file(pinned.name, info):
                file = target.open(f"{directory}/{info.name}", create=True)
                file.truncate(0)
                file.write(0, source_disk.open(info.path).read(0, info.bytes))
                assert stage.has_file(pinned.name, info)
        shards.append(StagedShard(pinned.name, pinned.manifest, epoch))
        pinned.release()
    for write_manifest in stage.prepare_finish(shards):
        write_manifest()
    checksum = stage.finish(shards)
    assert checksum == checksum_of(shards)
    return checksum


def stage(source: Member, target: Member, move: int) -> int:
    source.flush()
    return copy_shards(source, source.disk, target.group, target.disk, move)


def hand_over(source: Member, target: Member, move: int, epoch: int, slots: Sequence[int] = (SLOT,)) -> None:
    """Run a slot move up to the meta group's decision: fence, export, import and stage."""
    runs = runs_of((slot, epoch) for slot in slots)
    assert source.add(Fence(move, runs, move)) == DONE
    for part in source.group.export(move).parts():
        assert target.add(part) == DONE
    assert target.add(MoveReady(move, stage(source, target, move))) == DONE


def decide(source: Member, target: Member, move: int, epoch: int, slots: Sequence[int] = (SLOT,)) -> None:
    runs = runs_of((slot, epoch) for slot in slots)
    assert target.value(OwnSlots(runs, move + 1, move)) == {"slots": len(slots)}
    assert source.value(DropSlots(runs, move + 1)) == {"slots": len(slots)}


@pytest.fixture
def source() -> Member:
    return Member(1, *((slot, 1) for slot in range(SLOT, SLOT + 5)))


@pytest.fixture
def target() -> Member:
    return Member(2, *((slot, 1) for slot in range(100, 105)))


def test_a_slot_moves_with_its_points_schema_and_applied_request_ids(source: Member, target: Member) -> None:
    source.begin(1, (0, 1))
    written = source.insert(1, [1, 2], 10)
    assert source.put(written) == DONE
    assert source.put(source.insert(1, [7], 70, 1)) == DONE
    hand_over(source, target, 50, 2)
    assert type(source.put(source.insert(1, [3], 30)).error) is Moved
    with pytest.raises(Moved):
        source.points(1)
    with pytest.raises(Moved):
        source.group.schema(DATABASE_ID, SLOT, 1)
    assert type(target.put(source.insert(2, [3], 30)).error) is NotReady
    decide(source, target, 50, 2)
    assert target.points(2) == {1: 10, 2: 10}
    assert target.points(2, 1) == {7: 70}
    again = bytearray(written)
    again[36:40] = (2).to_bytes(4, "big")
    assert target.put(target.insert(2, [1], 11)) == DONE
    assert target.put(bytes(again)) == DONE  # the source has already applied it
    assert target.points(2) == {1: 11, 2: 10}
    assert source.group.shards() == {}
    assert source.group.database_ids() == []
    assert source.group.store.shards() == []
    assert source.group.slots() == dict.fromkeys(range(SLOT + 1, SLOT + 5), 1)
    assert sorted(target.group.schema(DATABASE_ID, SLOT, 2).directory) == [0, 1]
    for member in (source, target):
        digest = member.group.digest()
        member.restart()
        assert member.group.digest() == digest
        member.group.checkpoint_now()
        member.restart()
        assert member.group.digest() == digest
        assert not member.group.store.corrupt
    target.group.remove_stage(50)
    assert target.group.stages() == {}


def test_slot_moved_away_and_back_keeps_all_points(source: Member, target: Member) -> None:
    source.begin(1)
    source.put(source.insert(1, [1, 2, 3], 1))
    hand_over(source, target, 50, 2)
    decide(source, target, 50, 2)
    target.put(target.insert(2, [2, 4], 2))
    hand_over(target, source, 60, 3)
    decide(target, source, 60, 3)
    assert source.points(3) == {1: 1, 2: 2, 3: 1, 4: 2}
    source.put(source.insert(3, [3], 3))
    source.restart()
    assert source.points(3) == {1: 1, 2: 2, 3: 3, 4: 2}
    source.group.checkpoint_now()
    source.restart()
    assert source.points(3) == {1: 1, 2: 2, 3: 3, 4: 2}
    target.restart()
    assert target.group.shards() == {}


def test_cancelled_slot_move_leaves_the_slot_with_its_source(source: Member, target: Member) -> None:
    source.begin(1)
    source.put(source.insert(1, [1], 1))
    hand_over(source, target, 50, 2)
    assert source.value(OwnSlots(runs_of([(SLOT, 3)]), 51)) == {"slots": 1}
    assert not source.group.fenced(50)
    assert target.add(DiscardImport(50)) == DONE
    assert target.add(DiscardImport(50)) == DONE
    assert source.put(source.insert(3, [2], 2)) == DONE
    assert source.points(3) == {1: 1, 2: 2}
    assert source.refused(Fence(50, runs_of([(SLOT, 2)]), 50)) is Moved
    assert target.refused(OwnSlots(runs_of([(SLOT, 2)]), 51, 50)) is NotReady
    assert target.group.can_remove_stage(50, runs_of([(SLOT, 2)]), lambda _: 3)
    assert not target.group.can_remove_stage(50, runs_of([(SLOT, 2)]), lambda _: 2)
    target.group.remove_stage(50)


def test_out_of_order_slot_move_entries_are_rejected(source: Member, target: Member) -> None:
    source.begin(1)
    runs = runs_of([(SLOT, 2)])
    assert source.refused(DropSlots(runs, 51)) is NotReady
    with pytest.raises(NotReady):
        source.group.export(50)
    assert target.refused(Fence(50, runs, 50)) is NotReady
    assert source.add(Fence(50, runs, 50)) == DONE
    assert source.add(Fence(50, runs, 50)) == DONE
    assert source.refused(Fence(55, runs_of([(SLOT, 4)]), 55)) is NotReady
    assert target.refused(MoveReady(50, 1)) is NotReady
    assert target.add(ImportPart(50, runs, 77, 1, 2, b"rest")) == DONE
    assert target.refused(MoveReady(50, 1)) is NotReady
    assert target.refused(ImportPart(50, runs, 77, 1, 3, b"rest")) is CallerError
    (part,) = source.group.export(50).parts()
    assert target.add(part) == DONE  # replaces the incomplete export
    assert list(target.group.imports()[50].received) == [0]
    assert target.refused(OwnSlots(runs, 51, 50)) is NotReady
    assert target.add(MoveReady(50, stage(source, target, 50))) == DONE
    assert target.refused(OwnSlots(runs, 51)) is NotReady  # the entry must name the move
    assert target.refused(OwnSlots(runs_of([(SLOT, 2), (SLOT + 1, 2)]), 51, 50)) is CallerError
    assert target.add(ImportPart(50, runs, 78, 0, 1, b"another one")) == DONE  # too late
    assert target.group.imports()[50].export == part.export
    target.restart()
    decide(source, target, 50, 2)
    assert target.value(OwnSlots(runs, 51, 50)) == {"slots": 0}
    assert source.value(DropSlots(runs, 51)) == {"slots": 0}
    assert target.refused(part) is Moved


def test_only_a_data_group_without_slots_can_be_dissolved(source: Member, target: Member) -> None:
    slots = range(SLOT, SLOT + 5)
    assert source.refused(Dissolve(49)) is NotReady
    hand_over(source, target, 50, 2, slots)
    assert source.refused(Dissolve(49)) is NotReady
    assert target.refused(Dissolve(49)) is NotReady
    decide(source, target, 50, 2, slots)
    assert source.add(Dissolve(60)) == DONE
    assert source.add(Dissolve(61)) == DONE
    assert source.group.dissolved == 60
    assert source.refused(OwnSlots(runs_of([(SLOT, 3)]), 61)) is CallerError
    assert source.refused(ImportPart(70, runs_of([(SLOT, 3)]), 1, 0, 1, b"")) is CallerError
    assert type(source.put(source.insert(1, [1], 1)).error) is Moved
    source.group.checkpoint_now()
    source.restart()
    assert source.group.dissolved == 60


def test_database_dropped_during_a_slot_move_stays_dropped(source: Member, target: Member) -> None:
    source.begin(1)
    source.put(source.insert(1, [1], 1))
    hand_over(source, target, 50, 2)
    assert target.add(DropDatabaseEntry(55), EntryHeader(NO_REQUEST, DATABASE_ID)) == DONE
    decide(source, target, 50, 2)
    assert target.group.shards() == {}
    assert target.group.store.shards() == []
    assert target.group.database_ids() == []
    assert source.add(DropDatabaseEntry(55), EntryHeader(NO_REQUEST, DATABASE_ID)) == DONE
    target.restart()


def test_slot_export_carries_an_earlier_database_drop_to_the_target(source: Member, target: Member) -> None:
    source.begin(1)
    source.add(Fence(50, runs_of([(SLOT, 2)]), 50))
    assert source.add(DropDatabaseEntry(55), EntryHeader(NO_REQUEST, DATABASE_ID)) == DONE
    hand_over(source, target, 50, 2)
    decide(source, target, 50, 2)
    assert target.group.is_dropped(DATABASE_ID)


def test_expiry_skips_fenced_slots(source: Member) -> None:
    source.begin(1)
    source.put(source.insert(1, [1, 5], 1))
    source.add(Fence(50, runs_of([(SLOT, 2)]), 50))
    assert source.add(Expire(3), source.header(1)) == DONE
    source.add(OwnSlots(runs_of([(SLOT, 3)]), 51))
    assert source.points(3) == {1: 1, 5: 1}
    assert source.add(Expire(3), source.header(3)) == DONE
    assert source.points(3) == {5: 1}


def test_pending_deletes_move_with_the_schema_slot(source: Member, target: Member) -> None:
    source.begin(1)
    source.put(source.insert(1, [1, 5], 1))
    delete = DeleteIntent(IntentKind.RANGE, (PathPattern.parse("root.sg.d"),), 0, 3)
    assert source.value(delete, source.header(1)) == {"intent": 1}
    assert list(due_actions(source.group, DeleteProgress()))
    hand_over(source, target, 50, 2)
    assert not list(due_actions(source.group, DeleteProgress()))
    decide(source, target, 50, 2)
    assert source.group.intents(DATABASE_ID) == []
    assert [intent.number for intent in target.group.intents(DATABASE_ID)] == [1]


@pytest.mark.parametrize("what", ["no stage", "not whole", "another checksum", "a shard is missing"])
def test_moved_shard_without_valid_staged_files_is_marked_corrupt(source: Member, target: Member, what: str) -> None:
    source.begin(1)
    source.put(source.insert(1, [1], 1))
    hand_over(source, target, 50, 2)
    stage_ = target.group.stage(50)
    if what == "no stage":
        stage_.remove()
    elif what == "not whole":
        target.disk.remove(f"{stage_.directory}/whole")
    elif what == "another checksum":
        target.add(MoveReady(50, 5))
    else:
        target.disk.remove_tree(f"{stage_.directory}/{DATABASE_ID}.0.1")
    decide(source, target, 50, 2)
    (shard,) = target.group.store.shards()
    assert shard in target.group.store.corrupt
    assert target.put(target.insert(2, [2], 2)) == DONE
    target.restart()
    assert shard in target.group.store.corrupt
    target.group.store.persist_corruption()
    target.group.checkpoint_now()  # missing shards do not block a checkpoint
    target.restart()
    assert shard in target.group.store.corrupt
    assert target.group.store.is_durably_corrupt(shard) or not target.group.store.persist_corruption()


def test_partial_slot_import_survives_checkpoints_and_restarts(source: Member, target: Member) -> None:
    source.begin(1)
    runs = runs_of([(SLOT, 2)])
    assert target.add(ImportPart(50, runs, 77, 1, 2, b"second")) == DONE
    target.group.checkpoint_now()
    target.restart()
    assert target.add(ImportPart(50, runs, 77, 0, 2, b"first")) == DONE
    target.restart()
    target.group.checkpoint_now()
    names = [name for name in target.disk.list(target.directory) if name.startswith("import-")]
    assert len(names) == 1
    target.add(OwnSlots(runs_of([(100, 2)]), 52))
    target.group.checkpoint_now()
    assert [name for name in target.disk.list(target.directory) if name.startswith("import-")] == names
    target.restart()
    assert target.group.imports()[50].content() == b"firstsecond"
    index, _, files = target.group.read_checkpoint()
    assert (index, [name for name, _ in files if name.startswith("import-")]) == (4, names)
    target.add(DiscardImport(50))
    target.group.checkpoint_now()
    assert not [name for name in target.disk.list(target.directory) if name.startswith("import-")]


def test_large_slot_export_is_split_into_parts(source: Member, target: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.data.handoff.PART_BYTES", 50)
    source.begin(1)
    source.put(source.insert(1, [1], 1))
    hand_over(source, target, 50, 2)
    assert target.group.imports()[50].parts > 5
    (work,) = target.group.import_decoders().values()
    work()
    assert not target.group.import_decoders()  # already decoded
    decide(source, target, 50, 2)
    assert target.points(2) == {1: 1}
    dumped = target.group.dump_state()
    target.restart()
    assert target.group.dump_state() == dumped


def test_decoded_exports_are_freed_when_their_move_is_discarded(source: Member, target: Member) -> None:
    """The decoded exports of a slot move are freed when the move is discarded.

    This includes a worker that finishes after the move, and an export that another one has replaced.
    """
    source.begin(1)
    source.put(source.insert(1, [1], 1))
    hand_over(source, target, 50, 2)
    handoff = target.group.handoff
    (work,) = target.group.import_decoders().values()
    target.group.imports()[50].export += 1
    (again,) = target.group.import_decoders().values()
    again()
    target.add(DiscardImport(50))
    assert not handoff.decoded_exports
    work()
    assert handoff.decoded_exports
    assert not target.group.import_decoders()
    assert not handoff.decoded_exports


def test_slot_usage_reports_shards_series_and_bytes(source: Member) -> None:
    source.begin(1, (0, 1))
    source.put(source.insert(1, [1], 1))
    usage = source.group.slot_usage()
    assert list(usage) == [SLOT]
    assert (usage[SLOT].shards, usage[SLOT].series) == (2, 1)
    assert usage[SLOT].bytes > 0
    assert len(source.group.shards_in([SLOT])) == 2
    assert source.group.shards_in([SLOT + 1]) == []


def test_group_state_loads_the_previous_format_and_rejects_a_newer_one(source: Member) -> None:
    source.begin(1)
    source.put(source.insert(1, [1], 1))
    head, blobs = unpack(source.group.dump_state())
    assert head["version"] == 3
    older = {**head, "version": 2}
    del older["imports"], older["dissolved"]
    trees = [SchemaTree.load(blob) for blob in blobs]
    assert unpack(pack_sliced(DataGroupState.from_json(older, trees, []).capture()))[0].items() <= head.items()
    with pytest.raises(CorruptData, match="version 4"):
        DataGroupState.from_json({**head, "version": 4}, trees, [])


def run_target(disk: SimulatedDisk, source: Member, log: list[bytes]) -> DataGroup:
    """Open the target group and apply the rest of its log, staging files and making checkpoints as a node would."""
    group = DataGroup.open(2, disk.mount(), "/data/group-2-1-1")
    while group.applied < len(log):
        payload = log[group.applied]
        if payload[1] == EntryKind.READY and group.stage(50).completed() is None:
            copy_shards(source, source.disk, group, disk, 50)
        group.apply(group.applied + 1, 1, payload)
        if group.applied in (4, len(log) - 1):
            group.checkpoint_now()
    group.remove_stage(50)
    group.checkpoint_now()
    return group


@pytest.mark.slow
def test_slot_move_target_recovers_from_a_power_cut_at_any_disk_call(source: Member, target: Member) -> None:
    source.begin(1, (0, 1))
    source.put(source.insert(1, [1, 2], 1))
    source.flush()
    source.put(source.insert(1, [2, 3], 2))
    source.put(source.insert(1, [9], 9, 1))
    hand_over(source, target, 50, 2)
    log = [*target.payloads]
    target.value(OwnSlots(runs_of([(SLOT, 2)]), 51, 50))
    target.put(target.insert(2, [3], 3))
    target.add(OwnSlots(runs_of([(100, 2)]), 52))
    expected = target.group.digest()
    assert len(log) == 3
    log = target.payloads
    whole = SimulatedDisk(random.Random(0), directories=("/data",))
    assert run_target(whole, source, log).digest() == expected
    for call in range(1, whole.calls + 1):
        disk = SimulatedDisk(random.Random(call), directories=("/data",))
        disk.cut_at = call
        with contextlib.suppress(PowerCut):
            run_target(disk, source, log)
        disk.cut_at = None
        disk.power_on()
        group = run_target(disk, source, log)
        assert group.store.corrupt == {}, f"power cut at call {call}"
        assert group.digest() == expected, f"power cut at call {call}"
